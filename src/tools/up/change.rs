//! A new plan for an existing cluster: what can be changed, and what the cluster is meanwhile.

use anyhow::{bail, ensure};
use serde::{Deserialize, Serialize};

use super::{
    kubernetes::Plane,
    plan::{Plan, Role, Seat},
};
use crate::cluster_dir::State;

/// What a cluster is being changed into.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Change {
    pub(crate) plan: Plan,
    /// The account gets the plan's locations; otherwise they stay as people have set them since.
    pub(crate) moves_locations: bool,
}

impl State {
    /// What the cluster is, or should become.
    pub(crate) fn goal(&self) -> &Plan {
        self.change.as_ref().map_or(&self.plan, |change| &change.plan)
    }

    pub(crate) fn is_joining(&self, member: &str) -> bool {
        self.joining.iter().any(|joining| joining == member)
    }

    /// A member that was added by other means stays.
    pub(crate) fn is_leaving(&self, member: &str) -> bool {
        has(&self.plan, member) && !has(self.goal(), member)
    }

    /// Regions with members that are there and stay, which must serve whatever else happens.
    pub(super) fn steady_regions(&self) -> Vec<String> {
        let with = |is_steady: &dyn Fn(&Seat) -> bool| {
            let has = |region: &String| {
                self.plan.members.iter().any(|seat| seat.region == *region && is_steady(seat))
            };
            self.plan.regions().into_iter().filter(has).collect::<Vec<_>>()
        };
        let is_there = |seat: &Seat| seat.role != Role::Witness && !self.is_joining(&seat.name);
        match with(&|seat| is_there(seat) && !self.is_leaving(&seat.name)) {
            // All are replaced.
            steady if steady.is_empty() => with(&is_there),
            steady => steady,
        }
    }

    /// The number in the name of a member's certificate.
    pub(crate) fn certificate(&self, at: usize) -> usize {
        self.certificates.get(at).copied().unwrap_or(at)
    }

    /// Ports that nothing here has, running or not.
    pub(super) fn more_ports(&self, count: usize, first: Option<u16>) -> anyhow::Result<Vec<u16>> {
        let servers = self.kubernetes.iter().flat_map(Plane::ports);
        self.ports.more(count, first, servers)
    }

    /// The beginning of a change: members that join are there next to those that leave.
    ///
    /// # Errors
    /// It can't be made of this cluster, or there are not enough ports.
    pub(super) fn towards(&self, wanted: &Plan, port: Option<u16>) -> anyhow::Result<State> {
        let goal = self.goal();
        check(&self.plan, wanted)?;
        let locations = |plan: &Plan| plan.account.locations.clone();
        let under_way = self.change.as_ref().is_some_and(|change| change.moves_locations);
        let change = Change {
            plan: wanted.clone(),
            moves_locations: under_way || locations(goal) != locations(wanted),
        };
        let both = self.plan.joined(wanted);
        let mut count = 0;
        self.with_plan(both.clone(), || {
            count += 1;
            0
        });
        let mut ports = self.more_ports(count, port)?.into_iter();
        let mut state = self.with_plan(both, || ports.next().unwrap_or_default());
        let new = state.plan.members.iter().filter(|seat| !has(&self.plan, &seat.name));
        let new: Vec<String> = new.map(|seat| seat.name.clone()).collect();
        state.joining.extend(new);
        state.change = Some(change);
        Ok(state)
    }

    /// After a member has left.
    pub(super) fn without(&self, member: &str) -> State {
        let mut plan = self.plan.clone();
        plan.members.retain(|seat| seat.name != member);
        self.with_plan(plan, || 0)
    }

    /// After the change, when only the members that stay are left.
    pub(super) fn changed(&self) -> State {
        let state = self.with_plan(self.goal().clone(), || 0);
        State { change: None, ..state }
    }

    /// Members that were there before keep ports and certificate; the others get new ones.
    fn with_plan(&self, plan: Plan, next: impl FnMut() -> u16) -> State {
        let ports = self.ports.carried(&self.plan.members, &self.plan.regions(), &plan, next);
        let before = |seat: &Seat| {
            let at = self.plan.members.iter().position(|known| known.name == seat.name)?;
            Some(self.certificate(at))
        };
        let kept: Vec<Option<usize>> = plan.members.iter().map(before).collect();
        let mut free = (0..).filter(|number| !kept.contains(&Some(*number)));
        let certificates =
            kept.iter().map(|kept| kept.or_else(|| free.next()).unwrap_or_default()).collect();
        let joining = self.joining.iter().filter(|name| has(&plan, name)).cloned().collect();
        State { plan, ports, certificates, joining, ..self.clone() }
    }
}

fn has(plan: &Plan, member: &str) -> bool {
    plan.members.iter().any(|seat| seat.name == member)
}

/// Refuses to change what is fixed for as long as the cluster lives.
fn check(plan: &Plan, wanted: &Plan) -> anyhow::Result<()> {
    ensure!(
        plan.cluster == wanted.cluster,
        "the cluster there is {}, and can't become {}: its name is in all certificates; orrery down \
         first, or choose another --output",
        plan.cluster,
        wanted.cluster
    );
    ensure!(
        plan.server == wanted.server,
        "--server can't be changed: another program wrote the data there; orrery down first, or choose \
         another --output"
    );
    if let Some((one, other)) = plan.matrix.contradiction(&wanted.matrix) {
        let ms = |plan: &Plan| plan.matrix.round_trip(one, other).unwrap_or_default().as_secs_f64();
        bail!(
            "the matrix says {} ms between {one} and {other}, and the cluster runs with {} ms; \
             orrery down first, or choose another --output",
            ms(wanted) * 1000.0,
            ms(plan) * 1000.0
        );
    }
    ensure!(
        plan.account.consistency_policy == wanted.account.consistency_policy,
        "consistencyPolicy can't be changed while members run, which have it as a flag; orrery down \
         first, or choose another --output"
    );
    let is_other = |new: &&Seat| {
        let mut members = plan.members.iter();
        members.any(|seat| seat.name == new.name && seat.role != new.role)
    };
    if let Some(seat) = wanted.members.iter().find(is_other) {
        bail!(
            "members in {} can't begin or cease to vote or to hold data: change the cluster to one \
             without that region first, then to one that has it again",
            seat.region
        );
    }
    Ok(())
}

/// What would be left without a majority, as a sentence; `None` when all is well. Each voter comes
/// with whether it takes part now.
pub(super) fn lost_majority(state: &State, voters: &[(String, bool)]) -> Option<String> {
    let staying = voters.iter().filter(|(name, _)| !state.is_leaving(name));
    let (able, unable): (Vec<_>, Vec<_>) = staying.partition(|(_, is_able)| *is_able);
    let is_new = |seat: &&Seat| {
        seat.role != Role::Read && !voters.iter().any(|(name, _)| *name == seat.name)
    };
    let coming = state.goal().members.iter().filter(is_new).count();
    let (able, all) = (able.len() + coming, able.len() + unable.len() + coming);
    let names: Vec<&str> = unable.iter().map(|(name, _)| name.as_str()).collect();
    (able * 2 <= all).then(|| {
        format!(
            "{able} of the {all} members that are to stay would take part, no majority: {} can't be \
             reached; nothing was changed",
            names.join(", ")
        )
    })
}

#[cfg(test)]
mod tests;
