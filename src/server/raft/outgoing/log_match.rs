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
type MatchPoint = Option<LogId>;

/// The match points learned in this member's latest election. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Ballot(Arc<Mutex<Option<Election>>>);

struct Election {
    request: VoteRequest,
    matches: BTreeMap<MemberId, MatchPoint>,
}

impl Ballot {
    /// Records a vote request. A new election discards the previous match points.
    pub(super) fn begin(&self, request: &VoteRequest) {
        let mut state = self.lock();
        if state.as_ref().is_none_or(|state| state.request.vote != request.vote) {
            *state = Some(Election { request: request.clone(), matches: BTreeMap::new() });
        }
    }

    /// Records the match point of a peer that holds this member's vote, whether granted now or
    /// earlier.
    pub(super) fn record(&self, peer: MemberId, reply: &VoteReply) {
        let mut state = self.lock();
        let Some(state) =
            state.as_mut().filter(|state| same_leader(state.request.vote, reply.vote))
        else {
            return;
        };
        if let Some(matched) = last_in_common(state.request.last, reply.last) {
            state.matches.insert(peer, matched);
        }
    }

    /// Returns the match point of `peer` for the leadership of `leader`, if known.
    pub(super) fn match_point(&self, leader: Vote, peer: MemberId) -> Option<MatchPoint> {
        let state = self.lock();
        let election = state.as_ref().filter(|state| same_leader(state.request.vote, leader))?;
        election.matches.get(&peer).copied()
    }

    /// Returns a pre-vote request, which obtains a peer's last log id without side effects.
    pub(super) fn probe(&self, leader: Vote) -> Option<VoteRequest> {
        let state = self.lock();
        let request =
            &state.as_ref().filter(|state| same_leader(state.request.vote, leader))?.request;
        Some(VoteRequest { pre_vote: true, ..request.clone() })
    }

    fn lock(&self) -> MutexGuard<'_, Option<Election>> {
        self.0.lock().expect("ballot lock poisoned")
    }
}

/// Returns whether two votes are for the same leader, ignoring the `committed` flag.
pub(super) fn same_leader(a: Vote, b: Vote) -> bool {
    (a.term, a.node) == (b.term, b.node)
}

/// Returns the match point of two logs if their last entries are from the same leader, or one is
/// empty. By the log matching property, the shorter log is then a prefix of the longer. Otherwise
/// the match point is unknown.
fn last_in_common(a: Option<LogId>, b: Option<LogId>) -> Option<MatchPoint> {
    match (a, b) {
        (Some(a), Some(b)) => {
            let shorter = if a.index <= b.index { a } else { b };
            ((a.term, a.node) == (b.term, b.node)).then_some(Some(shorter))
        }
        (None, _) | (_, None) => Some(None),
    }
}

/// The state of openraft's search for one follower's match point.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Search {
    #[default]
    NotStarted,
    Local(MatchPoint),
    /// Requests go to the follower from now on.
    Remote,
}

impl Search {
    /// Returns the local reply to a request for entries `(prev, last]`, or `None` if the request
    /// must go to the follower.
    pub(super) fn reply(
        &mut self,
        prev: Option<LogId>,
        last: Option<LogId>,
    ) -> Option<AppendReply> {
        let Search::Local(matched) = *self else { return None };
        if end(last) <= end(matched) {
            return Some(AppendReply::Accepted(last));
        }
        if end(prev) < end(matched) {
            return Some(AppendReply::Accepted(matched));
        }
        *self = Search::Remote;
        // A request beyond the match point goes to the follower. Either it follows a snapshot,
        // whose entries must not be rejected, or the follower lags by more than a few entries.
        let last = last.filter(|_| end(prev) == end(matched))?;
        // The conflict ends openraft's search, and it then sends all following entries.
        Some(AppendReply::Conflict(LogId { index: end(matched), ..last }))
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
    fn logs_ending_in_same_leader_match_up_to_shorter() {
        #[track_caller]
        fn check(a: Option<LogId>, b: Option<LogId>, expected: Option<MatchPoint>) {
            assert_eq!(last_in_common(a, b), expected);
            assert_eq!(last_in_common(b, a), expected);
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
        let (mut matching, mut searched_end, mut probes) = (0, len, 0);
        loop {
            let start = matching + (searched_end - matching) / 16 * 8;
            let last = if start == searched_end { len } else { (start + 7).min(len) };
            let before = |index: u64| index.checked_sub(1).and_then(|index| id(3, index));
            match search.reply(before(start), id(3, last)) {
                None => return (matching, probes),
                Some(AppendReply::Accepted(acked)) => {
                    assert!(end(acked) >= start && end(acked) <= last + 1, "out of range");
                    matching = matching.max(end(acked));
                }
                Some(AppendReply::Conflict(entry)) => {
                    assert!(entry.index >= matching, "conflict below match point");
                    searched_end = searched_end.min(entry.index);
                }
                Some(AppendReply::HigherVote(_)) => panic!("unexpected higher vote"),
            }
            searched_end = searched_end.max(matching);
            probes += 1;
        }
    }

    #[test]
    fn search_stops_at_match_point() {
        #[track_caller]
        fn check(matched: MatchPoint, len: u64) {
            let (matching, probes) = search(Search::Local(matched), len);
            // The follower answers the rest of a longer search.
            assert!(matching <= end(matched), "{matched:?} of {len}: {matching}");
            if len - end(matched) < 8 {
                assert_eq!(matching, end(matched), "{matched:?} of {len}");
            }
            assert!(probes <= 30, "{probes} requests");
        }
        for len in [0, 1, 7, 8, 15, 16, 17, 1000, 1_000_000] {
            check(None, len);
            for lag in [0, 1, 5, 9, 17, 400, 900].into_iter().filter(|lag| *lag < len) {
                check(id(3, len - 1 - lag), len);
            }
        }
        assert_eq!(search(Search::Remote, 1000), (0, 0));
    }

    #[test]
    fn request_after_snapshot_goes_to_follower() {
        let mut search = Search::Local(id(3, 90));
        assert_eq!(search.reply(id(4, 120), id(4, 130)), None);
        assert_eq!(search, Search::Remote);
    }

    #[test]
    fn records_only_peers_holding_our_vote() {
        let vote = |node, committed| Vote { term: 4, node, committed };
        let request = VoteRequest {
            vote: vote(1, false),
            last: id(3, 90),
            pre_vote: false,
            leadership_transfer: false,
        };
        let reply = |vote, last| VoteReply { vote, granted: false, last };
        let ballot = Ballot::default();
        ballot.begin(&request);
        ballot.record(MemberId(2), &reply(vote(1, true), id(3, 80)));
        ballot.record(MemberId(3), &reply(vote(3, false), id(3, 80)));
        ballot.begin(&request);
        assert_eq!(ballot.match_point(vote(1, true), MemberId(2)), Some(id(3, 80)));
        assert_eq!(ballot.match_point(vote(1, true), MemberId(3)), None);
        assert_eq!(ballot.match_point(vote(3, true), MemberId(2)), None);
        ballot.begin(&VoteRequest { vote: Vote { term: 5, ..vote(1, false) }, ..request });
        assert_eq!(ballot.match_point(vote(1, true), MemberId(2)), None);
        assert_eq!(ballot.probe(vote(1, true)), None);
    }
}
