//! Reconfiguration of an existing cluster: validates the new plan and computes the intermediate
//! states.

use anyhow::{bail, ensure};
use serde::{Deserialize, Serialize};

use super::{
    kubernetes::ControlPlane,
    plan::{MemberSpec, Plan, Role},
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
    pub(crate) fn target_plan(&self) -> &Plan {
        self.change.as_ref().map_or(&self.plan, |change| &change.plan)
    }

    pub(crate) fn is_joining(&self, member: &str) -> bool {
        self.joining.iter().any(|joining| joining == member)
    }

    /// Returns true if the pending change removes `member`. Members added outside `orrery up` are
    /// never removed.
    pub(crate) fn is_leaving(&self, member: &str) -> bool {
        has_member(&self.plan, member) && !has_member(self.target_plan(), member)
    }

    /// Returns the regions with a member that is neither joining nor leaving. These must stay
    /// available throughout the change.
    pub(super) fn stable_regions(&self) -> Vec<String> {
        let regions_with = |pred: &dyn Fn(&MemberSpec) -> bool| {
            let matches =
                |region: &String| self.plan.members.iter().any(|m| m.region == *region && pred(m));
            self.plan.regions().into_iter().filter(matches).collect::<Vec<_>>()
        };
        let is_serving = |m: &MemberSpec| m.role != Role::Witness && !self.is_joining(&m.name);
        match regions_with(&|m| is_serving(m) && !self.is_leaving(&m.name)) {
            // Every member is being replaced.
            stable if stable.is_empty() => regions_with(&is_serving),
            stable => stable,
        }
    }

    /// Returns the number in the name of a member's peer certificate.
    pub(crate) fn certificate(&self, i: usize) -> usize {
        self.certificates.get(i).copied().unwrap_or(i)
    }

    /// Allocates ports not assigned to any process of this cluster, running or stopped.
    pub(super) fn allocate_ports(
        &self,
        count: usize,
        first: Option<u16>,
    ) -> anyhow::Result<Vec<u16>> {
        let servers = self.kubernetes.iter().flat_map(ControlPlane::ports);
        self.ports.allocate(count, first, servers)
    }

    /// Returns the initial state of a change, which contains both joining and leaving members.
    ///
    /// # Errors
    /// Fails if the change is not supported or there are not enough free ports.
    pub(super) fn begin_change(&self, target: &Plan, port: Option<u16>) -> anyhow::Result<State> {
        let current = self.target_plan();
        check(&self.plan, target)?;
        let locations = |plan: &Plan| plan.account.locations.clone();
        let pending = self.change.as_ref().is_some_and(|change| change.moves_locations);
        let moves_locations = pending || locations(current) != locations(target);
        let merged = self.plan.merge(target);
        let mut count = 0;
        self.with_plan(merged.clone(), || {
            count += 1;
            0
        });
        let mut ports = self.allocate_ports(count, port)?.into_iter();
        let mut state = self.with_plan(merged, || ports.next().unwrap_or_default());
        let new = state.plan.members.iter().filter(|m| !has_member(&self.plan, &m.name));
        let new: Vec<String> = new.map(|m| m.name.clone()).collect();
        state.joining.extend(new);
        state.change = Some(Change { plan: target.clone(), moves_locations });
        Ok(state)
    }

    /// Returns the state after `member` has been removed.
    pub(super) fn without(&self, member: &str) -> State {
        let mut plan = self.plan.clone();
        plan.members.retain(|m| m.name != member);
        self.with_plan(plan, || 0)
    }

    /// Returns the state after the change has completed.
    pub(super) fn finish_change(&self) -> State {
        let state = self.with_plan(self.target_plan().clone(), || 0);
        State { change: None, ..state }
    }

    /// Switches to `plan`. Existing members keep their ports and certificates; new members get
    /// unused ones.
    fn with_plan(&self, plan: Plan, next: impl FnMut() -> u16) -> State {
        let ports = self.ports.reassign(&self.plan.members, &self.plan.regions(), &plan, next);
        let before = |m: &MemberSpec| self.plan.position(&m.name).map(|i| self.certificate(i));
        let kept: Vec<Option<usize>> = plan.members.iter().map(before).collect();
        let mut free = (0..).filter(|number| !kept.contains(&Some(*number)));
        let certificates =
            kept.iter().map(|kept| kept.or_else(|| free.next()).unwrap_or_default()).collect();
        let joining = self.joining.iter().filter(|name| has_member(&plan, name)).cloned().collect();
        State { plan, ports, certificates, joining, ..self.clone() }
    }
}

fn has_member(plan: &Plan, member: &str) -> bool {
    plan.members.iter().any(|m| m.name == member)
}

/// Rejects changes to properties that are fixed for the lifetime of the cluster.
fn check(plan: &Plan, target: &Plan) -> anyhow::Result<()> {
    ensure!(
        plan.cluster == target.cluster,
        "cannot rename cluster {} to {}: the name is in all certificates; run orrery down first, \
         or use another --output",
        plan.cluster,
        target.cluster
    );
    ensure!(
        plan.server == target.server,
        "cannot change --server: the data was written by a different binary; run orrery down \
         first, or use another --output"
    );
    if let Some((from, to)) = plan.matrix.conflict(&target.matrix) {
        let ms = |plan: &Plan| plan.matrix.round_trip(from, to).unwrap_or_default().as_secs_f64();
        bail!(
            "the matrix has {} ms between {from} and {to}, but the cluster uses {} ms; run \
             orrery down first, or use another --output",
            ms(target) * 1000.0,
            ms(plan) * 1000.0
        );
    }
    ensure!(
        plan.account.consistency_policy == target.account.consistency_policy,
        "cannot change consistencyPolicy: it is a flag of the running members; run orrery down \
         first, or use another --output"
    );
    let changes_role =
        |new: &&MemberSpec| plan.members.iter().any(|m| m.name == new.name && m.role != new.role);
    if let Some(m) = target.members.iter().find(changes_role) {
        bail!(
            "cannot change the role of members in {}: remove the region first, then add it back \
             with the new role",
            m.region
        );
    }
    Ok(())
}

/// Returns an error message if the change would lose quorum. `voters` pairs each voter's name with
/// whether it is currently reachable.
pub(super) fn quorum_loss(state: &State, voters: &[(String, bool)]) -> Option<String> {
    let remaining = voters.iter().filter(|(name, _)| !state.is_leaving(name));
    let (live, down): (Vec<_>, Vec<_>) = remaining.partition(|(_, is_live)| *is_live);
    let is_new =
        |m: &&MemberSpec| m.role != Role::Read && !voters.iter().any(|(name, _)| *name == m.name);
    let joining = state.target_plan().members.iter().filter(is_new).count();
    let (live, total) = (live.len() + joining, live.len() + down.len() + joining);
    let names: Vec<&str> = down.iter().map(|(name, _)| name.as_str()).collect();
    (live * 2 <= total).then(|| {
        format!(
            "only {live} of the {total} remaining voters would be available, which is not a \
             quorum: cannot reach {}; nothing was changed",
            names.join(", ")
        )
    })
}

#[cfg(test)]
mod tests;
