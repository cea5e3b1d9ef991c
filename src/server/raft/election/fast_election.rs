//! The early election: when the leader is lost, voters do not wait for the election timeout.
//!
//! A process that dies leaves its connections closed, and its host refuses new ones at once. A
//! voter that finds this asks the other voters whether they find it too. When a quorum does, the
//! one of them with the longest log campaigns, and asks for votes as after a transfer of
//! leadership: voters then do not wait for the old leader's lease to end. Nothing read here relies
//! on that lease, and all else is an election like any other, so a wrong guess costs an election
//! and no more. A host that dies, or a region that is cut off, refuses nothing: its silence tells,
//! if a quorum finds it longer than usual (`silence.rs`). The election timeout is the last resort.

use std::io;

use futures::future::join_all;
use openraft::{async_runtime::watch::WatchReceiver, raft::TransferLeaderRequest};
use tokio::time::timeout;
use tracing::info;

use crate::raft::{
    OpenMetrics, PeerError, Raft,
    message::{Reply, Request, VacancyReply, VacancyRequest},
    transport::Link,
    type_config::{log_id_from_open, log_id_to_open, vote_from_open, vote_to_open},
    witness::Rank,
};
use base::types::{LogId, MemberId, Vote};

impl Raft {
    /// Campaigns whenever the leader is lost and this member is to succeed it, until Raft has
    /// ended.
    pub(crate) async fn watch_for_vacancy(self) {
        let id = self.id();
        while let Some(vote) = self.until(|metrics| vote_of_another(metrics, id)).await {
            let superseded = || self.until(|metrics| (held_vote(metrics) != vote).then_some(()));
            tokio::select! {
                superseded = superseded() => match superseded {
                    Some(()) => continue,
                    None => return,
                },
                () = self.lost(vote) => self.succeed(vote).await,
            }
            // Votes are under way; or others have to find out first, and one may be the successor.
            let _ = timeout(self.timing().heartbeat, superseded()).await;
        }
    }

    /// Answers another voter that asks whether the leader is gone.
    pub(crate) async fn confirm_vacancy(&self, request: VacancyRequest) -> VacancyReply {
        let gone = self.lost(request.vote);
        // The member that asks may only have noticed it earlier.
        let gone = timeout(self.timing().heartbeat, gone).await.is_ok();
        let held = self.look(held_vote);
        // A member that may not lead must not keep another from it.
        let last = self.last_entry().filter(|_| self.may_succeed());
        VacancyReply { vacant: gone && held == request.vote, last }
    }

    /// Campaigns if the others agree that this member should.
    async fn succeed(&self, vote: Vote) {
        let voters = self.voters();
        if self.is_joint() || !voters.contains(&self.id()) || !self.may_succeed() {
            return;
        }
        let others = voters.iter().copied();
        let others = others.filter(|voter| *voter != self.id() && voter.0 != vote.node);
        let replies = join_all(others.map(async |other| {
            let limit = self.timing().heartbeat * 2;
            let request = Request::Vacancy(VacancyRequest { vote });
            match self.0.peers.request(other, request, limit).await {
                Ok(Reply::Vacancy(reply)) if reply.vacant => Some(self.rank(reply.last, other)),
                _ => None,
            }
        }));
        let confirmed: Vec<_> = replies.await.into_iter().flatten().collect();
        let last = self.last_entry();
        if !is_successor(self.rank(last, self.id()), &confirmed, voters.len()) {
            return;
        }
        info!(leader = %MemberId(vote.node), "the leader is gone: standing for election");
        let order = vote_to_open(vote);
        let order = TransferLeaderRequest::new(order, self.id().0, last.map(log_id_to_open));
        // A refusal is tried again, and a failure is Raft's end, which is announced elsewhere.
        let _ = self.open().await.handle_transfer_leader(order).await;
    }

    /// Whether this member may campaign now. A witness may, to bring another voter up to date.
    fn may_succeed(&self) -> bool {
        self.may_campaign() || self.is_witness(self.id())
    }

    /// Returns once the leader with this vote is lost, as far as this member can tell.
    async fn lost(&self, leader: Vote) {
        tokio::select! {
            () = self.gone(MemberId(leader.node)) => (),
            () = self.0.silence.of(leader) => (),
        }
    }

    /// Returns once the process of this member is known to have ended. Only a restart undoes it.
    async fn gone(&self, member: MemberId) {
        let Some(mut link) = self.0.peers.link(member) else { return std::future::pending().await };
        let refused = link.wait_for(|link| match link {
            Link::Down { error: PeerError::Unreachable { kind, .. }, .. } => {
                *kind == io::ErrorKind::ConnectionRefused
            }
            Link::Down { .. } | Link::Dialling | Link::Up { .. } => false,
        });
        if refused.await.is_err() {
            // The connections are closed for good: this member stops.
            std::future::pending().await
        }
    }

    /// The newest entry of this member's log.
    pub(crate) fn last_entry(&self) -> Option<LogId> {
        let metrics = self.0.runs.now().open.data_metrics();
        metrics.borrow_watched().last_log.as_ref().map(log_id_from_open)
    }
}

fn held_vote(metrics: &OpenMetrics) -> Vote {
    vote_from_open(&metrics.vote)
}

/// The vote that this member holds, if it made another member the leader.
fn vote_of_another(metrics: &OpenMetrics, id: MemberId) -> Option<Vote> {
    Some(held_vote(metrics)).filter(|vote| vote.committed && vote.node != id.0)
}

/// Whether a voter comes before those that confirmed the vacancy, and they are a quorum together. A
/// voter that could lead for good must be among them.
fn is_successor(this: Rank, confirmed: &[Rank], voters: usize) -> bool {
    let could_lead = |(last, holds_keys, _): &Rank| last.is_some() && *holds_keys;
    confirmed.len() + 1 > voters / 2
        && confirmed.iter().all(|other| this > *other)
        && confirmed.iter().chain([&this]).any(could_lead)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Members are written with their newest entry; those from 8 on are witnesses.
    #[track_caller]
    fn check(this: (u64, u64), confirmed: &[(u64, u64)], voters: usize, expected: bool) {
        let rank = |(index, id)| (Some(LogId { term: 1, node: 1, index }), id < 8, MemberId(id));
        let confirmed: Vec<_> = confirmed.iter().copied().map(rank).collect();
        assert_eq!(is_successor(rank(this), &confirmed, voters), expected);
    }

    #[test]
    fn the_longest_log_of_a_quorum_succeeds() {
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
    fn a_witness_succeeds_only_with_a_longer_log_and_somebody_to_hand_over_to() {
        check((7, 2), &[(7, 8)], 3, true);
        check((7, 8), &[(7, 2)], 3, false);
        check((7, 8), &[(6, 2)], 3, true);
        check((6, 2), &[(7, 8)], 3, false);
        check((7, 9), &[(6, 8)], 3, false);
        check((7, 9), &[(6, 8), (6, 2)], 5, true);
    }
}
