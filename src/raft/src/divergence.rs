//! Rules that prove that a member's data has diverged from the cluster's history.
//!
//! Raft assumes that a member never loses an entry or a vote, and that all members start from the
//! same state. Operators can break both assumptions by reverting a disk to an earlier copy, or by
//! restoring members from different snapshots. openraft does not check for this.

use orrery_types::{LogId, MemberId, Vote};

/// The reason this member must stop participating in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Divergence {
    #[error(
        "the Raft log lacks entry {index}, which this member had acknowledged to member {to}: the \
         data directory was reverted to an earlier copy, or the disk lost synced writes"
    )]
    LostEntries { to: MemberId, index: u64 },
    #[error(
        "member {by} voted for this member in term {term}, which this member has no record of: the \
         data directory was reverted to an earlier copy, or the disk lost synced writes"
    )]
    LostVote { by: MemberId, term: u64 },
    #[error(
        "another process runs as this member, or has run since this copy of the data directory \
         was made, according to member {by}: this copy lacks the votes and entries of that process"
    )]
    StaleCopy { by: MemberId },
    #[error(
        "this member was restored from a snapshot, and the leader {leader} from a different \
         snapshot or from none: restore all members from the same snapshot"
    )]
    SnapshotMismatch { leader: MemberId },
    #[error(
        "the log of the leader {leader} conflicts with entry {index}, which this member knows to \
         be committed: another member was reverted to an earlier copy, and this data directory may \
         hold acknowledged writes that the cluster has lost"
    )]
    ConflictingCommit { leader: MemberId, index: u64 },
}

/// Returns whether `id` is the position of a restored state. Its `node` is then a digest of the
/// snapshot, or 0 if the restoring release did not write one.
pub fn is_restored(id: LogId) -> bool {
    (id.term, id.index) == (0, 1)
}

/// Returns whether a store that is durable up to `id` was written from a Raft log. A new or freshly
/// restored store has none yet.
pub fn needs_log(id: Option<LogId>) -> bool {
    id.is_some_and(|id| id.term > 0)
}

/// Returns whether two positions may come from the same restored snapshot.
fn is_same_snapshot(a: LogId, b: LogId) -> bool {
    is_restored(a) && is_restored(b) && (a.node == b.node || a.node == 0 || b.node == 0)
}

/// Checks a leader's entries against the last locally committed entry.
///
/// `vote` is this member's vote. Only a leader with at least that vote is guaranteed to have all
/// locally committed entries. Leader ids (term, node) never decrease along a log, so an entry at or
/// before the commit index cannot have a higher leader id than the committed entry.
pub(super) fn check_leader(
    (vote, committed): (Option<Vote>, Option<LogId>),
    leader: Vote,
    entries: impl IntoIterator<Item = LogId>,
) -> Option<Divergence> {
    let committed = committed?;
    let is_stale = vote.is_some_and(|vote| (leader.term, leader.node) < (vote.term, vote.node));
    let conflicts = |id: LogId| {
        if id.index == committed.index {
            id != committed && !is_same_snapshot(id, committed)
        } else {
            (id.term, id.node) > (committed.term, committed.node)
        }
    };
    let mut covered = entries.into_iter().take_while(|id| id.index <= committed.index);
    let leader = MemberId(leader.node);
    if is_restored(committed) {
        // Every leader has the restored state, regardless of its term.
        covered.any(conflicts).then_some(Divergence::SnapshotMismatch { leader })
    } else {
        (!is_stale && covered.any(conflicts))
            .then_some(Divergence::ConflictingCommit { leader, index: committed.index })
    }
}

/// Returns whether this member was restored, and a candidate whose log ends at `last` was restored
/// from a different snapshot or not at all. Candidates that have followed a leader are not checked.
pub(super) fn has_other_origin(committed: Option<LogId>, last: Option<LogId>) -> bool {
    let Some(restored) = committed.filter(|id| is_restored(*id)) else { return false };
    last.is_none_or(|last| last.term == 0 && !is_same_snapshot(last, restored))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id((term, node, index): (u64, u64, u64)) -> LogId {
        LogId { term, node, index }
    }

    /// This member holds a vote of term 5; the leader is member 2.
    #[track_caller]
    fn check(committed: (u64, u64, u64), term: u64, entries: &[(u64, u64, u64)], diverges: bool) {
        let vote = |term, node| Vote { term, node, committed: true };
        let local = (Some(vote(5, 1)), Some(id(committed)));
        let result = check_leader(local, vote(term, 2), entries.iter().copied().map(id));
        assert_eq!(result.is_some(), diverges, "{result:?}");
    }

    #[test]
    fn current_leader_must_have_committed_entries() {
        check((5, 1, 90), 6, &[(4, 3, 80), (5, 1, 81)], false);
        check((5, 1, 90), 6, &[(5, 1, 90), (6, 2, 91)], false);
        check((5, 1, 90), 6, &[(6, 2, 95)], false);
        check((5, 1, 90), 6, &[(5, 1, 88), (6, 2, 89)], true);
        check((5, 1, 90), 6, &[(6, 2, 90)], true);
        check((5, 1, 90), 6, &[(4, 3, 90)], true);
        check((5, 1, 90), 5, &[(5, 2, 89)], true);
    }

    #[test]
    fn ignores_conflicts_from_stale_leader() {
        check((3, 1, 90), 4, &[(4, 2, 89), (4, 2, 90)], false);
    }

    #[test]
    fn restored_member_rejects_leader_from_other_snapshot() {
        check((0, 77, 1), 1, &[(0, 77, 1), (1, 2, 2)], false);
        check((0, 77, 1), 1, &[(0, 78, 1), (1, 2, 2)], true);
        check((0, 77, 1), 1, &[(0, 2, 0), (1, 2, 1)], true);
        // Older releases write no digest.
        check((0, 77, 1), 1, &[(0, 0, 1)], false);
        check((0, 0, 1), 1, &[(0, 77, 1)], false);
    }

    #[test]
    fn restored_member_rejects_candidate_from_other_snapshot() {
        let differs = |local, last: Option<_>| has_other_origin(Some(id(local)), last.map(id));
        assert!(!differs((0, 77, 1), Some((0, 77, 1))));
        assert!(!differs((0, 77, 1), Some((0, 0, 1))));
        assert!(!differs((0, 77, 1), Some((3, 2, 40))));
        assert!(!differs((3, 2, 40), Some((0, 78, 1))));
        assert!(differs((0, 77, 1), Some((0, 78, 1))));
        assert!(differs((0, 77, 1), Some((0, 2, 0))));
        assert!(differs((0, 77, 1), None));
    }
}
