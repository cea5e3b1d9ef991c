//! Tracks the members that participate in the Raft group and must stay connected.
//!
//! The Raft membership lags the member list, so a removed member may still be needed to acknowledge
//! its own removal, or to vote if the leader fails in between. Also, a new membership takes effect
//! when it is appended, but can be lost until it commits.

use std::collections::BTreeSet;

use super::{OpenMetrics, type_config::OpenMembership};
use orrery_concurrency::watch;
use orrery_types::MemberId;

/// Publishes the set of participants.
pub(crate) struct Participants {
    sender: watch::Sender<BTreeSet<MemberId>>,
    /// Index of the last membership observed, and whether it was applied at that time.
    seen: Option<(u64, bool)>,
}

impl Participants {
    /// Starts from the applied membership, if any.
    pub(crate) fn new(
        applied: Option<&OpenMembership>,
    ) -> (Participants, watch::Receiver<BTreeSet<MemberId>>) {
        let (sender, receiver) = watch::channel(applied.map(ids).unwrap_or_default());
        (Participants { sender, seen: None }, receiver)
    }

    /// Publishes any change, and returns whether the latest membership is applied.
    pub(crate) fn observe(&mut self, metrics: &OpenMetrics) -> bool {
        let Some(id) = metrics.membership_config.log_id() else { return false };
        let is_applied = metrics.last_applied.as_ref().is_some_and(|applied| applied >= id);
        let seen = (id.index(), is_applied);
        // Called very often, but the membership rarely changes.
        if self.seen != Some(seen) {
            self.seen = Some(seen);
            self.update(ids(metrics.membership_config.membership()), is_applied);
        }
        is_applied
    }

    fn update(&mut self, newest: BTreeSet<MemberId>, is_applied: bool) {
        self.sender.send_if_modified(|current| {
            let next = if is_applied { newest } else { current.union(&newest).copied().collect() };
            let has_changed = *current != next;
            *current = next;
            has_changed
        });
    }
}

fn ids(membership: &OpenMembership) -> BTreeSet<MemberId> {
    membership.nodes().map(|(id, _)| MemberId(*id)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(newest: &[u64], is_applied: bool, expected: &[u64]) {
        let set = |ids: &[u64]| ids.iter().copied().map(MemberId).collect::<BTreeSet<_>>();
        let before = OpenMembership::new_with_defaults(vec![BTreeSet::from([1, 2])], [3]);
        let (mut participants, rx) = Participants::new(Some(&before));
        assert_eq!(*rx.borrow(), set(&[1, 2, 3]));
        participants.update(set(newest), is_applied);
        assert_eq!(*rx.borrow(), set(expected));
    }

    #[test]
    fn removed_member_participates_until_applied() {
        check(&[1, 3], false, &[1, 2, 3]);
        check(&[1, 3], true, &[1, 3]);
        check(&[1, 2, 3, 4], false, &[1, 2, 3, 4]);
    }
}
