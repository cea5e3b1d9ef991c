//! Remembers where each follower's log ends, so that a new leader need not search for it.
//!
//! Without a conflict hint, which the wire format does not carry, openraft finds a lagging
//! follower's match point by binary search. Over a WAN that takes seconds, during which nothing may
//! commit. However, a vote response contains the voter's last log id, and a member that holds a
//! leader's vote accepts entries from no other leader. That id is therefore a valid hint until this
//! leader sends its first entries or snapshot, and is never used afterwards.
//!
//! A hint acknowledges nothing: the follower still checks every request against its log.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
};

use crate::message::{VoteReply, VoteRequest};
use orrery_types::{LogId, MemberId, Vote};

/// The last log ids learned in this member's latest election. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Ballot(Arc<Mutex<Option<Election>>>);

struct Election {
    request: VoteRequest,
    logs: BTreeMap<MemberId, PeerLog>,
}

enum PeerLog {
    /// The last log id; `None` if the log is empty.
    EndsAt(Option<LogId>),
    /// Replication has started, so any vote response may be outdated.
    Replicating,
}

impl Ballot {
    /// Records a vote request. A new election discards the previous responses.
    pub(super) fn begin(&self, request: &VoteRequest) {
        let mut state = self.lock();
        if state.as_ref().is_none_or(|state| state.request.vote != request.vote) {
            *state = Some(Election { request: request.clone(), logs: BTreeMap::new() });
        }
    }

    /// Records the last log id of a peer that holds this member's vote, whether granted now or
    /// earlier.
    pub(super) fn record(&self, peer: MemberId, reply: &VoteReply) {
        self.with_election(reply.vote, |election| {
            election.logs.entry(peer).or_insert(PeerLog::EndsAt(reply.last));
        });
    }

    /// Returns the last log id of `peer`, if known, and marks replication to it as started.
    pub(super) fn take(&self, leader: Vote, peer: MemberId) -> Option<Option<LogId>> {
        match self
            .with_election(leader, |election| election.logs.insert(peer, PeerLog::Replicating))??
        {
            PeerLog::EndsAt(last) => Some(last),
            PeerLog::Replicating => None,
        }
    }

    /// Returns a pre-vote request, which obtains the peer's last log id without side effects, if
    /// that id is still needed.
    pub(super) fn probe(&self, leader: Vote, peer: MemberId) -> Option<VoteRequest> {
        self.with_election(leader, |Election { request, logs }| {
            (!logs.contains_key(&peer)).then(|| VoteRequest { pre_vote: true, ..request.clone() })
        })?
    }

    /// Calls `f` if the latest election is that of `leader`.
    fn with_election<T>(&self, leader: Vote, f: impl FnOnce(&mut Election) -> T) -> Option<T> {
        self.lock().as_mut().filter(|election| same_leader(election.request.vote, leader)).map(f)
    }

    fn lock(&self) -> MutexGuard<'_, Option<Election>> {
        self.0.lock().expect("ballot lock poisoned")
    }
}

/// Returns whether two votes are for the same leader, ignoring the `committed` flag.
pub(super) fn same_leader(a: Vote, b: Vote) -> bool {
    (a.term, a.node) == (b.term, b.node)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: MemberId = MemberId(2);
    const VOTE: Vote = Vote { term: 4, node: 1, committed: false };
    const LAST: Option<LogId> = Some(LogId { term: 3, node: 3, index: 90 });
    const GRANTED: VoteReply = VoteReply { vote: VOTE, granted: true, last: LAST };

    fn begin(ballot: &Ballot, vote: Vote) {
        ballot.begin(&VoteRequest {
            vote,
            last: LAST,
            pre_vote: false,
            leadership_transfer: false,
        });
    }

    #[test]
    fn hint_is_not_used_after_replication_starts() {
        let ballot = Ballot::default();
        begin(&ballot, VOTE);
        ballot.record(PEER, &GRANTED);
        assert_eq!(ballot.take(Vote { committed: true, ..VOTE }, PEER), Some(LAST));
        ballot.record(PEER, &GRANTED);
        assert_eq!((ballot.probe(VOTE, PEER), ballot.take(VOTE, PEER)), (None, None));
    }

    #[test]
    fn ignores_responses_from_other_elections() {
        let (ballot, next) = (Ballot::default(), Vote { term: 5, ..VOTE });
        begin(&ballot, VOTE);
        ballot.record(PEER, &GRANTED);
        begin(&ballot, next);
        ballot.record(PEER, &GRANTED);
        assert!(ballot.probe(next, PEER).is_some_and(|probe| probe.pre_vote));
        assert_eq!(ballot.take(next, PEER), None);
    }
}
