//! Fast election: replaces a lost leader without waiting for the election timeout.
//!
//! When the leader's process dies, its connections close and its host refuses new ones immediately.
//! A voter that sees this polls the other voters. If a quorum agrees, the one with the longest log
//! campaigns as if after a leadership transfer, so voters do not wait for the old leader lease to
//! expire. No read depends on that lease and the election is otherwise ordinary, so a false
//! positive only costs an election.
//!
//! A dead host or partitioned region does not refuse connections. That case is caught when the
//! failure detectors of a quorum time out (`failure_detector.rs`). The election timeout is the last
//! resort.

use std::io;

use futures::FutureExt;
use openraft::raft::TransferLeaderRequest;
use tokio::{task::unconstrained, time::timeout};
use tracing::info;

use crate::{
    Elections, OpenMetrics, PeerError,
    message::{LeaderLostReply, LeaderLostRequest},
    transport::LinkState,
    type_config::{log_id_to_open, vote_from_open, vote_to_open},
};
use orrery_types::{LogId, MemberId, Vote};

/// Precedence in a fast election: longest log, then data-bearing over witness, then highest ID.
pub(super) type Rank = (Option<LogId>, bool, MemberId);

impl Elections<'_> {
    /// Campaigns whenever the leader is lost and this member is the best successor. Runs until Raft
    /// stops.
    pub(crate) async fn run_fast_election(self) {
        let is_followed = |vote: Vote| vote.committed && vote.node != self.raft.id().0;
        while let Some(vote) = self.wait_vote(is_followed).await {
            let superseded = || self.wait_vote(move |current| current != vote);
            tokio::select! {
                superseded = superseded() => match superseded {
                    Some(_) => continue,
                    None => return,
                },
                () = self.wait_leader_lost(vote) => self.try_fast_election(vote).await,
            }
            // Wait for the election, or for a better successor to notice the loss.
            let _ = timeout(self.raft.timing().heartbeat, superseded()).await;
        }
    }

    /// Waits for a vote that satisfies `condition`. Returns `None` once Raft has stopped.
    pub(super) async fn wait_vote(self, condition: impl Fn(Vote) -> bool) -> Option<Vote> {
        let mut election = self.raft.0.election.clone();
        election.has_changed().ok()?;
        election.wait_for(move |state| state.vote.is_some_and(&condition)).await.ok()?.vote
    }

    /// Handles another voter's request to confirm that the leader is lost.
    pub(crate) async fn confirm_leader_lost(self, request: LeaderLostRequest) -> LeaderLostReply {
        let lost = self.wait_leader_lost(request.vote);
        // The requester may simply have noticed first.
        let lost = timeout(self.raft.timing().heartbeat, lost).await.is_ok();
        let vote = self.raft.with_metrics(current_vote);
        LeaderLostReply { lost: lost && vote == request.vote, last: self.last_entry_as_candidate() }
    }

    /// Returns `None` if this member cannot become leader, so that it outranks none that can.
    pub(super) fn last_entry_as_candidate(self) -> Option<LogId> {
        self.raft.last_entry().filter(|_| self.may_take_over())
    }

    /// Campaigns if a quorum confirms the loss and this member ranks highest in it.
    async fn try_fast_election(self, vote: Vote) {
        let voters = self.raft.membership().voters();
        if self.raft.membership().is_joint() || !voters.contains(&self.raft.id()) {
            return;
        }
        let others = voters.iter().copied();
        let others = Vec::from_iter(others.filter(|id| *id != self.raft.id() && id.0 != vote.node));
        self.announce_suspicion(vote, &others);
        if !self.may_take_over() {
            return;
        }
        let confirmed = self.collect_suspicions(vote, others, voters.len() / 2).await;
        let last = self.raft.last_entry();
        // The leader may have been heard from in the meantime.
        let is_lost = unconstrained(self.wait_leader_lost(vote)).now_or_never().is_some();
        if !is_lost || !is_successor(self.rank(last, self.raft.id()), &confirmed, voters.len()) {
            return;
        }
        info!(leader = %MemberId(vote.node), "leader is lost; starting fast election");
        let from = vote_to_open(vote);
        let transfer = TransferLeaderRequest::new(from, self.raft.id().0, last.map(log_id_to_open));
        // A rejection is retried. An error means that Raft has stopped, which is reported
        // elsewhere.
        let _ = self.raft.acquire().await.handle_transfer_leader(transfer).await;
    }

    /// Returns whether this member may campaign. A witness may, in order to catch up another voter.
    fn may_take_over(self) -> bool {
        (self.may_campaign() || self.raft.membership().is_witness(self.raft.id()))
            && !self.is_log_stalled()
    }

    /// Waits until `leader` has exited or is suspected by the failure detector.
    async fn wait_leader_lost(self, leader: Vote) {
        tokio::select! {
            () = self.wait_exited(MemberId(leader.node)) => (),
            () = self.state.detector.wait_suspected(leader) => (),
        }
    }

    /// Waits until `member` refuses connections, which shows that its process has exited.
    async fn wait_exited(self, member: MemberId) {
        let Some(mut link) = self.raft.0.peers.link(member) else {
            return std::future::pending().await;
        };
        let refused = link.wait_for(|link| match link {
            LinkState::Down { error: PeerError::Unreachable { kind, .. }, .. } => {
                *kind == io::ErrorKind::ConnectionRefused
            }
            LinkState::Down { .. } | LinkState::Dialling | LinkState::Up { .. } => false,
        });
        if refused.await.is_err() {
            // The transport is closed because this member is shutting down.
            std::future::pending().await
        }
    }

    pub(super) fn rank(self, last: Option<LogId>, id: MemberId) -> Rank {
        (last, !self.raft.membership().is_witness(id), id)
    }
}

fn current_vote(metrics: &OpenMetrics) -> Vote {
    vote_from_open(&metrics.vote)
}

/// Returns whether `this` outranks all voters that confirmed the loss and forms a quorum with them.
/// The quorum must include a voter that can remain leader.
fn is_successor(this: Rank, confirmed: &[Rank], voters: usize) -> bool {
    let could_lead = |(last, holds_keys, _): &Rank| last.is_some() && *holds_keys;
    confirmed.len() + 1 > voters / 2
        && confirmed.iter().all(|other| this > *other)
        && confirmed.iter().chain([&this]).any(could_lead)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Members are given as (last index, ID). IDs from 8 up are witnesses.
    #[track_caller]
    fn check(this: (u64, u64), confirmed: &[(u64, u64)], voters: usize, expected: bool) {
        let rank = |(index, id)| (Some(LogId { term: 1, node: 1, index }), id < 8, MemberId(id));
        let confirmed: Vec<_> = confirmed.iter().copied().map(rank).collect();
        assert_eq!(is_successor(rank(this), &confirmed, voters), expected);
    }

    #[test]
    fn longest_log_in_quorum_wins() {
        check((7, 2), &[(6, 3)], 3, true);
        check((6, 3), &[(7, 2)], 3, false);
        check((7, 3), &[(7, 2)], 3, true);
        check((7, 2), &[(7, 3)], 3, false);
        check((7, 2), &[], 3, false);
        check((7, 2), &[(6, 3)], 5, false);
        check((7, 2), &[(6, 3), (7, 1)], 5, true);
        check((7, 2), &[], 2, false);
    }

    #[test]
    fn witness_needs_longer_log_and_transferee() {
        check((7, 2), &[(7, 8)], 3, true);
        check((7, 8), &[(7, 2)], 3, false);
        check((7, 8), &[(6, 2)], 3, true);
        check((6, 2), &[(7, 8)], 3, false);
        check((7, 9), &[(6, 8)], 3, false);
        check((7, 9), &[(6, 8), (6, 2)], 5, true);
    }
}
