//! Derives each follower's match point from its vote response, so that a new leader need not probe
//! for it.
//!
//! An openraft leader finds the last entry it shares with a follower by binary search, one request
//! per step. Over a WAN that takes seconds, during which nothing commits. However, a vote response
//! contains the voter's last log id, and a member that holds a leader's vote accepts entries from
//! no other leader. The probes are therefore answered locally, as the follower would answer them,
//! and the first entries sent are the ones that the follower lacks.
//!
//! This is safe because the local replies only acknowledge entries of earlier leaders, which cannot
//! advance the commit index. The follower still checks the first real request against its log.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
};

use crate::raft::message::{AppendReply, VoteReply, VoteRequest};
use base::types::{LogId, MemberId, Vote};

/// The last entry common to two logs; `None` if either is empty.
type Common = Option<LogId>;

/// The match points learned in this member's latest election. Clones share the state.
#[derive(Clone, Default)]
pub(super) struct Ballot(Arc<Mutex<Option<Told>>>);

struct Told {
    asked: VoteRequest,
    common: BTreeMap<MemberId, Common>,
}

impl Ballot {
    /// Records a vote request. A new election discards the previous match points.
    pub(super) fn open(&self, request: &VoteRequest) {
        let mut told = self.lock();
        if told.as_ref().is_none_or(|told| told.asked.vote != request.vote) {
            *told = Some(Told { asked: request.clone(), common: BTreeMap::new() });
        }
    }

    /// Records the match point of a peer that holds this member's vote, whether granted now or
    /// earlier.
    pub(super) fn answered(&self, by: MemberId, reply: &VoteReply) {
        let mut told = self.lock();
        let Some(told) = told.as_mut().filter(|told| is_same(told.asked.vote, reply.vote)) else {
            return;
        };
        if let Some(common) = last_in_common(told.asked.last, reply.last) {
            told.common.insert(by, common);
        }
    }

    /// Returns the match point of `peer` for the leadership of `leader`, if known.
    pub(super) fn common(&self, leader: Vote, with: MemberId) -> Option<Common> {
        let told = self.lock();
        told.as_ref().filter(|told| is_same(told.asked.vote, leader))?.common.get(&with).copied()
    }

    /// Returns a pre-vote request, which obtains a peer's last log id without side effects.
    pub(super) fn question(&self, leader: Vote) -> Option<VoteRequest> {
        let told = self.lock();
        let asked = &told.as_ref().filter(|told| is_same(told.asked.vote, leader))?.asked;
        Some(VoteRequest { pre_vote: true, ..asked.clone() })
    }

    fn lock(&self) -> MutexGuard<'_, Option<Told>> {
        self.0.lock().expect("ballot lock poisoned")
    }
}

/// Returns whether two votes are for the same leader, ignoring the `committed` flag.
pub(super) fn is_same(one: Vote, other: Vote) -> bool {
    (one.term, one.node) == (other.term, other.node)
}

/// Returns the match point of two logs if their last entries are from the same leader, or one is
/// empty. By the log matching property, the shorter log is then a prefix of the longer. Otherwise
/// the match point is unknown.
fn last_in_common(one: Option<LogId>, other: Option<LogId>) -> Option<Common> {
    match (one, other) {
        (Some(one), Some(other)) => {
            let shorter = if one.index <= other.index { one } else { other };
            ((one.term, one.node) == (other.term, other.node)).then_some(Some(shorter))
        }
        (None, _) | (_, None) => Some(None),
    }
}

/// The state of openraft's search for one follower's match point.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Search {
    #[default]
    NotBegun,
    Answered(Common),
    /// Requests go to the follower from now on.
    Over,
}

impl Search {
    /// Returns the local reply to a request for entries `(prev, last]`, or `None` if the request
    /// must go to the follower.
    pub(super) fn answer(
        &mut self,
        prev: Option<LogId>,
        last: Option<LogId>,
    ) -> Option<AppendReply> {
        let Search::Answered(common) = *self else { return None };
        if end(last) <= end(common) {
            return Some(AppendReply::Accepted(last));
        }
        if end(prev) < end(common) {
            return Some(AppendReply::Accepted(common));
        }
        *self = Search::Over;
        // A request beyond the match point goes to the follower. Either it follows a snapshot,
        // whose entries must not be rejected, or the follower lags by more than a few entries.
        let last = last.filter(|_| end(prev) == end(common))?;
        // The conflict ends openraft's search, and it then sends all following entries.
        Some(AppendReply::Conflict(LogId { index: end(common), ..last }))
    }
}

/// Returns the index after `id`.
fn end(id: Option<LogId>) -> u64 {
    id.map_or(0, |id| id.index + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(term: u64, index: u64) -> Option<LogId> {
        Some(LogId { term, node: 1, index })
    }

    #[test]
    fn logs_that_end_with_entries_of_one_leader_agree_as_far_as_both_go() {
        #[track_caller]
        fn check(one: Option<LogId>, other: Option<LogId>, expected: Option<Common>) {
            assert_eq!(last_in_common(one, other), expected);
            assert_eq!(last_in_common(other, one), expected);
        }
        check(id(3, 90), id(3, 90), Some(id(3, 90)));
        check(id(3, 90), id(3, 80), Some(id(3, 80)));
        check(id(3, 90), id(2, 80), None);
        check(id(3, 90), Some(LogId { term: 3, node: 2, index: 90 }), None);
        check(id(3, 90), None, Some(None));
    }

    /// Simulates the search of a new openraft leader with `len` entries. Returns the number of
    /// matched entries and the number of probes.
    fn search(mut search: Search, len: u64) -> (u64, u32) {
        let (mut matching, mut searched_end, mut asked) = (0, len, 0);
        loop {
            let start = matching + (searched_end - matching) / 16 * 8;
            let last = if start == searched_end { len } else { (start + 7).min(len) };
            let before = |index: u64| index.checked_sub(1).and_then(|index| id(3, index));
            match search.answer(before(start), id(3, last)) {
                None => return (matching, asked),
                Some(AppendReply::Accepted(found)) => {
                    assert!(end(found) >= start && end(found) <= last + 1, "out of range");
                    matching = matching.max(end(found));
                }
                Some(AppendReply::Conflict(at)) => {
                    assert!(at.index >= matching, "conflict below match point");
                    searched_end = searched_end.min(at.index);
                }
                Some(AppendReply::HigherVote(_)) => panic!("unexpected higher vote"),
            }
            searched_end = searched_end.max(matching);
            asked += 1;
        }
    }

    #[test]
    fn the_search_ends_where_the_logs_part() {
        #[track_caller]
        fn check(common: Common, len: u64) {
            let (matching, asked) = search(Search::Answered(common), len);
            // The follower answers the rest of a longer search.
            assert!(matching <= end(common), "{common:?} of {len}: {matching}");
            if len - end(common) < 8 {
                assert_eq!(matching, end(common), "{common:?} of {len}");
            }
            assert!(asked <= 30, "{asked} requests");
        }
        for len in [0, 1, 7, 8, 15, 16, 17, 1000, 1_000_000] {
            check(None, len);
            for lag in [0, 1, 5, 9, 17, 400, 900].into_iter().filter(|lag| *lag < len) {
                check(id(3, len - 1 - lag), len);
            }
        }
        assert_eq!(search(Search::Over, 1000), (0, 0));
    }

    #[test]
    fn what_a_snapshot_has_brought_is_not_denied() {
        let mut search = Search::Answered(id(3, 90));
        assert_eq!(search.answer(id(4, 120), id(4, 130)), None);
        assert_eq!(search, Search::Over);
    }

    #[test]
    fn only_who_holds_the_vote_is_believed() {
        let vote = |node, committed| Vote { term: 4, node, committed };
        let request = VoteRequest {
            vote: vote(1, false),
            last: id(3, 90),
            pre_vote: false,
            leadership_transfer: false,
        };
        let reply = |vote, last| VoteReply { vote, granted: false, last };
        let ballot = Ballot::default();
        ballot.open(&request);
        ballot.answered(MemberId(2), &reply(vote(1, true), id(3, 80)));
        ballot.answered(MemberId(3), &reply(vote(3, false), id(3, 80)));
        ballot.open(&request);
        assert_eq!(ballot.common(vote(1, true), MemberId(2)), Some(id(3, 80)));
        assert_eq!(ballot.common(vote(1, true), MemberId(3)), None);
        assert_eq!(ballot.common(vote(3, true), MemberId(2)), None);
        ballot.open(&VoteRequest { vote: Vote { term: 5, ..vote(1, false) }, ..request });
        assert_eq!(ballot.common(vote(1, true), MemberId(2)), None);
        assert_eq!(ballot.question(vote(1, true)), None);
    }
}
