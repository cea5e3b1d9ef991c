//! What the cluster's past means for advice.
//!
//! A forced recovery or a restore leaves members behind whose data is still that of a working
//! cluster. If a majority of them is started, it acknowledges writes that are then lost.

use super::{
    Code, Finding,
    Severity::{Note, Warning},
    cluster::Cluster,
};
use orrery_proto::care::history_identity::Origin;

const ADD_MEMBERS: &str = "docs/recover/disaster-recovery.md#add-the-other-members";

impl Cluster<'_> {
    fn origin(&self) -> Option<Origin> {
        Some(self.reference?.care.as_ref()?.owner.as_ref()?.history?.origin())
    }

    fn was_forced(&self) -> bool {
        self.origin() == Some(Origin::ForcedRecovery)
            || self.reference.is_some_and(|report| !report.former_cluster_ids.is_empty())
    }

    /// Returns the advice for processes that are not members yet, or no longer, if they may have
    /// the data of an earlier cluster.
    pub(super) fn earlier_data_advice(&self) -> Option<String> {
        let event = match self.origin() {
            _ if self.was_forced() => "the forced recovery",
            Some(Origin::Restore) => "the restore",
            // etcd's API does not show the history.
            None => "a forced recovery or a restore",
            Some(_) => return None,
        };
        Some(format!(
            "Members with data from before {event} can form a second cluster, whose writes are \
             lost. Keep them down until that data is moved aside: {ADD_MEMBERS}"
        ))
    }

    /// Returns the advice for endpoints of members that were removed.
    pub(super) fn former_member_advice(&self) -> String {
        let rejoin = self.earlier_data_advice().unwrap_or_else(|| {
            "To use it again, see docs/operate/maintenance.md#add-a-member".to_owned()
        });
        format!("Take it out of the endpoints of all clients. {rejoin}")
    }
}

/// Reports a cluster that has been reduced to one voter, unless the wanted members say so.
pub(super) fn check(cluster: &Cluster<'_>) -> Vec<Finding> {
    let (Some(reference), [voter]) = (cluster.reference, &Vec::from_iter(cluster.voters())[..])
    else {
        return Vec::new();
    };
    let has_shrunk =
        !reference.removed_members.is_empty() || !reference.former_cluster_ids.is_empty();
    let is_listed = |name: &String| cluster.members.iter().any(|member| member.name == *name);
    let is_intended = !reference.wanted.is_empty() && reference.wanted.iter().all(is_listed);
    if !has_shrunk || is_intended {
        return Vec::new();
    }
    let (severity, since, page) = match cluster.was_forced() {
        true => (Warning, " after a forced recovery", ADD_MEMBERS),
        false => (Note, "", "docs/operate/maintenance.md#add-a-member"),
    };
    let message = format!("{} is the only voter left{since}, so it must not fail.", voter.name);
    let keep = cluster.set_members_command(&Vec::from_iter(&cluster.members));
    let keep =
        keep.map(|command| format!("If one voter is enough, run `{command}`. Otherwise add"));
    let fix = format!("{} two voters: {page}", keep.as_deref().unwrap_or("Add"));
    vec![Finding::new(severity, Code::SoleVoter, message, &fix)]
}
