//! Read index: the log index that a member must apply before it serves a linearizable read (section
//! 6.4 of Ongaro's dissertation, "Consensus: bridging theory and practice").
//!
//! The leader records its commit index, then confirms that a quorum of voters still holds the vote
//! that elected it. A follower attaches its own vote to its read index request, so with 3 voters
//! the leader has a quorum without contacting anyone else, and the read takes one round trip.
//! openraft's own confirmation round is not used because its replies wait for the followers' disks;
//! this one involves no disk I/O.
//!
//! For example, with voters A, B and C, and votes written as (term, leader):
//!
//! ```text
//! A is leader with (7, A) and has committed index 42. B has applied 40.
//!
//! read on B    B -> A   read index request; B holds (7, A)
//!              A        records 42; {A, B} is a quorum
//!              A -> B   42
//!              B        applies 41 and 42, then serves the read
//!
//! B and C elect C with (8, C) and commit 43. A has not noticed.
//!
//! read on A    A        records 42; {A} is not a quorum
//!              A -> B   confirm (7, A)?   no, B holds (8, C)
//!              A -> C   confirm (7, A)?   no, C holds (8, C)
//!              A        fails with NoQuorum instead of missing 43
//! ```
//!
//! # Invariants
//!
//! 1. A confirmation counts only if the voter held the vote at some time after the read arrived. A
//!    follower therefore samples its vote after the reads that its request covers. An unexpired
//!    promise (`local_reads/lease.rs`) counts too: no later vote of that voter has been counted.
//! 2. The index is returned only once a majority of every voter set (two during joint consensus)
//!    has confirmed. No later leader can then have acknowledged a write before the read arrived:
//!    its election quorum would overlap this one, and the common voter would hold the later vote.
//! 3. Votes match only if both term and leader are equal, because openraft allows successive
//!    leaders within one term.
//! 4. Votes are read from the Raft state, never from openraft's metrics, which can lag.
//! 5. The index covers every write that earlier leaders acknowledged. Until a new leader has
//!    committed an entry of its own, it uses its last log index instead of its commit index.

use std::{collections::BTreeSet, sync::Arc};

use futures::{StreamExt, stream::FuturesUnordered};
use openraft::{RaftState, ServerState};

use super::{
    LocalReads, Raft,
    message::{ConfirmReply, ConfirmRequest, Reply, Request},
    type_config::{TypeConfig, vote_from_open},
};
use orrery_telemetry::METRICS;
use orrery_types::{MemberId, Vote};

/// The reason a read index request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadError {
    NotLeader,
    /// Leadership was not confirmed by a quorum.
    NoQuorum,
    Stopped,
}

/// The vote that a member reports holding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VoteReport {
    pub voter: MemberId,
    pub term: u64,
    /// The member voted for.
    pub node: u64,
}

/// The leader's state at the start of a confirmation round.
struct LeaderClaim {
    vote: Vote,
    index: u64,
    /// The voter sets that each need a majority: two during joint consensus.
    voters: Vec<BTreeSet<u64>>,
}

/// Establishes that a read is linearizable, in each read mode.
#[derive(Clone, Copy)]
pub struct Reads<'a> {
    pub(crate) raft: &'a Raft,
    pub(crate) local: &'a Arc<LocalReads>,
}

impl Raft {
    /// Returns the handle to the read index and the read modes.
    pub fn reads(&self) -> Reads<'_> {
        Reads { raft: self, local: &self.0.reads }
    }
}

impl Reads<'_> {
    /// Returns an index that covers every write acknowledged before this call and before
    /// `requester` sampled its vote.
    ///
    /// # Errors
    /// Fails if this member is not the leader, a quorum does not confirm its leadership, or Raft
    /// has stopped.
    pub async fn read_index(self, requester: Option<VoteReport>) -> Result<u64, ReadError> {
        let id = self.raft.id();
        let claim = self.raft.acquire().await.with_raft_state(move |state| claim(id, state)).await;
        let claim = claim.map_err(|_| ReadError::Stopped)?.ok_or(ReadError::NotLeader)?;
        fail::fail_point!("read-unconfirmed", |_| Ok(claim.index));
        let mut confirmed = BTreeSet::from([id.0]);
        confirmed.extend(
            requester.filter(|report| report.confirms(claim.vote)).map(|report| report.voter.0),
        );
        if !is_quorum(&claim.voters, &confirmed) {
            confirmed.extend(self.local.promised(claim.vote, &claim.voters));
            METRICS.reads.local_indexes.inc_by(is_quorum(&claim.voters, &confirmed).into());
        }
        let others = claim.voters.iter().flatten().copied().collect::<BTreeSet<_>>();
        // The futures are lazy, so no request is sent if there is already a quorum.
        let mut pending: FuturesUnordered<_> = others
            .difference(&confirmed)
            .map(|voter| self.request_confirm(MemberId(*voter), claim.vote))
            .collect();
        while !is_quorum(&claim.voters, &confirmed) {
            let Some(ack) = pending.next().await else { return Err(ReadError::NoQuorum) };
            confirmed.extend(ack.map(|voter| voter.0));
        }
        Ok(claim.index)
    }

    async fn request_confirm(self, voter: MemberId, vote: Vote) -> Option<MemberId> {
        let request = Request::Confirm(ConfirmRequest { vote });
        let resp = self.raft.0.peers.request(voter, request, self.raft.timing().election).await;
        matches!(resp, Ok(Reply::Confirm(ConfirmReply { confirmed: true }))).then_some(voter)
    }

    /// Handles a leader's request to confirm that this member still holds its vote.
    pub(crate) async fn confirm(self, request: ConfirmRequest) -> ConfirmReply {
        let report = self.current_vote().await;
        ConfirmReply { confirmed: report.is_some_and(|report| report.confirms(request.vote)) }
    }

    /// Returns this member's current vote, or `None` if Raft has stopped.
    pub async fn current_vote(self) -> Option<VoteReport> {
        // The metrics could predate a vote granted to another member (invariant 4).
        let vote = self
            .raft
            .acquire()
            .await
            .with_raft_state(|state| vote_from_open(state.vote_ref()))
            .await;
        vote.ok().map(|Vote { term, node, .. }| VoteReport { voter: self.raft.id(), term, node })
    }
}

impl VoteReport {
    fn confirms(self, vote: Vote) -> bool {
        (self.term, self.node) == (vote.term, vote.node)
    }
}

/// Captures the leader's state, or returns `None` if this member is not the leader.
fn claim(id: MemberId, state: &RaftState<TypeConfig>) -> Option<LeaderClaim> {
    let vote = vote_from_open(state.vote_ref());
    if state.server_state != ServerState::Leader || !vote.committed || vote.node != id.0 {
        return None;
    }
    // Writes acknowledged by earlier leaders precede this leader's first entry. Until it commits an
    // entry of its own, it cannot know how many of those entries were committed (invariant 5).
    let committed = state.cluster_committed();
    let own = committed.filter(|last| *last.committed_leader_id() == state.vote_ref().leader_id);
    let index = own.or(state.log_ids.last())?.index();
    let voters = state.membership_state.effective().membership().get_joint_config().clone();
    debug_assert!(!voters.is_empty(), "invariant 2: without a voter set, nobody would confirm");
    debug_assert!(
        committed.is_none_or(|last| last.index() <= index),
        "invariant 5: read index {index} is below {committed:?}"
    );
    Some(LeaderClaim { vote, index, voters })
}

fn is_quorum(voters: &[BTreeSet<u64>], confirmed: &BTreeSet<u64>) -> bool {
    voters.iter().all(|set| set.intersection(confirmed).count() > set.len() / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(voters: &[&[u64]], confirmed: &[u64], expected: bool) {
        let set = |ids: &[u64]| ids.iter().copied().collect::<BTreeSet<_>>();
        let voters: Vec<_> = voters.iter().map(|ids| set(ids)).collect();
        assert_eq!(is_quorum(&voters, &set(confirmed)), expected);
    }

    #[test]
    fn confirms_only_identical_vote() {
        let report = VoteReport { voter: MemberId(2), term: 7, node: 1 };
        let vote = |term, node| Vote { term, node, committed: true };
        assert!(report.confirms(vote(7, 1)));
        assert!(!report.confirms(vote(7, 3)));
        assert!(!report.confirms(vote(6, 1)));
        assert!(!report.confirms(vote(8, 1)));
    }

    #[test]
    fn quorum_needs_majority_of_each_voter_set() {
        check(&[&[1]], &[1], true);
        check(&[&[1, 2]], &[1], false);
        check(&[&[1, 2, 3]], &[1, 3], true);
        check(&[&[1, 2, 3, 4]], &[1, 3], false);
        check(&[&[1, 2, 3], &[1, 4, 5]], &[1, 2, 3], false);
        check(&[&[1, 2, 3], &[1, 4, 5]], &[1, 2, 5], true);
        check(&[&[2, 3]], &[1, 2], false);
    }
}
