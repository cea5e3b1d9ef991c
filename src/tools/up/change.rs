//! Reconfiguration of an existing cluster: validates the new plan and computes the intermediate
//! states.

use anyhow::{bail, ensure};
use serde::{Deserialize, Serialize};

use super::{
    kubernetes::Plane,
    plan::{Plan, Role, Seat},
};
use crate::cluster_dir::State;

/// A reconfiguration in progress.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Change {
    pub(crate) plan: Plan,
    /// Whether to overwrite the region policy's locations with the plan's. If false, changes made
    /// by operators are preserved.
    pub(crate) moves_locations: bool,
}

impl State {
    /// Returns the target plan of the pending change, or else the current plan.
    pub(crate) fn goal(&self) -> &Plan {
        self.change.as_ref().map_or(&self.plan, |change| &change.plan)
    }

    pub(crate) fn is_joining(&self, member: &str) -> bool {
        self.joining.iter().any(|joining| joining == member)
    }

    /// Returns true if the pending change removes `member`. Members added outside `orrery up` are
    /// never removed.
    pub(crate) fn is_leaving(&self, member: &str) -> bool {
        has(&self.plan, member) && !has(self.goal(), member)
    }

    /// Returns the regions with a member that is neither joining nor leaving. These must stay
    /// available throughout the change.
    pub(super) fn steady_regions(&self) -> Vec<String> {
        let with = |is_steady: &dyn Fn(&Seat) -> bool| {
            let has = |region: &String| {
                self.plan.members.iter().any(|seat| seat.region == *region && is_steady(seat))
            };
            self.plan.regions().into_iter().filter(has).collect::<Vec<_>>()
        };
        let is_there = |seat: &Seat| seat.role != Role::Witness && !self.is_joining(&seat.name);
        match with(&|seat| is_there(seat) && !self.is_leaving(&seat.name)) {
            // Every member is being replaced.
            steady if steady.is_empty() => with(&is_there),
            steady => steady,
        }
    }

    /// Returns the number in the name of a member's peer certificate.
    pub(crate) fn certificate(&self, at: usize) -> usize {
        self.certificates.get(at).copied().unwrap_or(at)
    }

    /// Allocates ports not assigned to any process of this cluster, running or stopped.
    pub(super) fn more_ports(&self, count: usize, first: Option<u16>) -> anyhow::Result<Vec<u16>> {
        let servers = self.kubernetes.iter().flat_map(Plane::ports);
        self.ports.more(count, first, servers)
    }

    /// Returns the initial state of a change, which contains both joining and leaving members.
    ///
    /// # Errors
    /// Fails if the change is not supported or there are not enough free ports.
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

    /// Returns the state after `member` has been removed.
    pub(super) fn without(&self, member: &str) -> State {
        let mut plan = self.plan.clone();
        plan.members.retain(|seat| seat.name != member);
        self.with_plan(plan, || 0)
    }

    /// Returns the state after the change has completed.
    pub(super) fn changed(&self) -> State {
        let state = self.with_plan(self.goal().clone(), || 0);
        State { change: None, ..state }
    }

    /// Switches to `plan`. Existing members keep their ports and certificates; new members get
    /// unused ones.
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

/// Rejects changes to properties that are fixed for the lifetime of the cluster.
fn check(plan: &Plan, wanted: &Plan) -> anyhow::Result<()> {
    ensure!(
        plan.cluster == wanted.cluster,
        "cannot rename cluster {} to {}: the name is in all certificates; run orrery down first, \
         or use another --output",
        plan.cluster,
        wanted.cluster
    );
    ensure!(
        plan.server == wanted.server,
        "cannot change --server: the data was written by a different binary; run orrery down \
         first, or use another --output"
    );
    if let Some((one, other)) = plan.matrix.contradiction(&wanted.matrix) {
        let ms = |plan: &Plan| plan.matrix.round_trip(one, other).unwrap_or_default().as_secs_f64();
        bail!(
            "the matrix has {} ms between {one} and {other}, but the cluster uses {} ms; run \
             orrery down first, or use another --output",
            ms(wanted) * 1000.0,
            ms(plan) * 1000.0
        );
    }
    ensure!(
        plan.account.consistency_policy == wanted.account.consistency_policy,
        "cannot change consistencyPolicy: it is a flag of the running members; run orrery down \
         first, or use another --output"
    );
    let is_other = |new: &&Seat| {
        let mut members = plan.members.iter();
        members.any(|seat| seat.name == new.name && seat.role != new.role)
    };
    if let Some(seat) = wanted.members.iter().find(is_other) {
        bail!(
            "cannot change the role of members in {}: remove the region first, then add it back \
             with the new role",
            seat.region
        );
    }
    Ok(())
}

/// Returns an error message if the change would lose quorum. `voters` pairs each voter's name with
/// whether it is currently reachable.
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
            "only {able} of the {all} remaining voters would be available, which is not a \
             quorum: cannot reach {}; nothing was changed",
            names.join(", ")
        )
    })
}

#[cfg(test)]
mod tests;
