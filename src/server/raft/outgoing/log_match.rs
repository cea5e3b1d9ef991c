//! How far the logs of others agree with that of a new leader, as their votes tell.
//!
//! openraft's leader looks for the last entry that a follower has in common with it by halving the
//! distance with each request. Over a WAN that takes seconds, in which nothing is committed. But a
//! member that answers a vote request says where its log ends, and once it holds a leader's vote it
//! takes entries from no other. So the search is answered here, as the follower would answer it,
//! and the first entries that leave are those that the follower lacks.
//!
//! These answers claim no more than that entries of earlier leaders are there, and those commit
//! nothing. The follower itself compares the first request that reaches it with its log.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
};

use crate::raft::message::{AppendReply, VoteReply, VoteRequest};
use base::types::{LogId, MemberId, Vote};

/// The last entry that two logs have in common; `None` when one of them is empty.
type Common = Option<LogId>;

/// What was told when this member last stood for election. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Ballot(Arc<Mutex<Option<Told>>>);

struct Told {
    asked: VoteRequest,
    common: BTreeMap<MemberId, Common>,
}

impl Ballot {
    /// This member asks for votes. What was told at earlier elections no longer counts.
    pub(super) fn open(&self, request: &VoteRequest) {
        let mut told = self.lock();
        if told.as_ref().is_none_or(|told| told.asked.vote != request.vote) {
            *told = Some(Told { asked: request.clone(), common: BTreeMap::new() });
        }
    }

    /// Notes where a log ends, if its member holds the vote for this one, granted now or before.
    pub(super) fn answered(&self, by: MemberId, reply: &VoteReply) {
        let mut told = self.lock();
        let Some(told) = told.as_mut().filter(|told| is_same(told.asked.vote, reply.vote)) else {
            return;
        };
        if let Some(common) = last_in_common(told.asked.last, reply.last) {
            told.common.insert(by, common);
        }
    }

    /// How far the log of that member agrees with that of the leader that this vote made, if that
    /// is known.
    pub(super) fn common(&self, leader: Vote, with: MemberId) -> Option<Common> {
        let told = self.lock();
        told.as_ref().filter(|told| is_same(told.asked.vote, leader))?.common.get(&with).copied()
    }

    /// A request that has a member say where its log ends, and changes nothing there.
    pub(super) fn question(&self, leader: Vote) -> Option<VoteRequest> {
        let told = self.lock();
        let asked = &told.as_ref().filter(|told| is_same(told.asked.vote, leader))?.asked;
        Some(VoteRequest { pre_vote: true, ..asked.clone() })
    }

    fn lock(&self) -> MutexGuard<'_, Option<Told>> {
        self.0.lock().expect("no code panics while it holds this lock")
    }
}

/// Whether both are for the same leader, before its election or after.
pub(super) fn is_same(one: Vote, other: Vote) -> bool {
    (one.term, one.node) == (other.term, other.node)
}

/// Two logs that end with entries of the same leader agree as far as both go: it wrote its entries
/// one after the other, and a log that has one of them has all before it. Otherwise nothing is
/// known.
fn last_in_common(one: Option<LogId>, other: Option<LogId>) -> Option<Common> {
    match (one, other) {
        (Some(one), Some(other)) => {
            let shorter = if one.index <= other.index { one } else { other };
            ((one.term, one.node) == (other.term, other.node)).then_some(Some(shorter))
        }
        (None, _) | (_, None) => Some(None),
    }
}

/// openraft's search in one follower's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Search {
    #[default]
    NotBegun,
    Answered(Common),
    /// From here on the follower answers.
    Over,
}

impl Search {
    /// The answer to a request with the entries after `prev` up to `last`; `None` when it is the
    /// follower's to give.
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
        // A request further on may follow a snapshot, whose entries must not be denied. Or the
        // follower lacks more than a few entries, and answers the rest of the search itself.
        let last = last.filter(|_| end(prev) == end(common))?;
        // Now openraft knows that no more matches, and sends all that follows.
        Some(AppendReply::Conflict(LogId { index: end(common), ..last }))
    }
}

/// The index after an entry.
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

    /// What openraft does at the beginning of a leadership, whose log ends before `len`: how many
    /// entries have been found to match, and how often it asked.
    fn search(mut search: Search, len: u64) -> (u64, u32) {
        let (mut matching, mut searched_end, mut asked) = (0, len, 0);
        loop {
            let start = matching + (searched_end - matching) / 16 * 8;
            let last = if start == searched_end { len } else { (start + 7).min(len) };
            let before = |index: u64| index.checked_sub(1).and_then(|index| id(3, index));
            match search.answer(before(start), id(3, last)) {
                None => return (matching, asked),
                Some(AppendReply::Accepted(found)) => {
                    assert!(end(found) >= start && end(found) <= last + 1, "of those asked for");
                    matching = matching.max(end(found));
                }
                Some(AppendReply::Conflict(at)) => {
                    assert!(at.index >= matching, "what matched once matches");
                    searched_end = searched_end.min(at.index);
                }
                Some(AppendReply::HigherVote(_)) => panic!("nobody voted"),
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
            // The rest of a longer search is the follower's to answer.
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
