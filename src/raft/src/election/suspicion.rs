//! Collects the other voters' agreement that the leader is lost.
//!
//! A voter that suspects the leader both tells and asks the others. If they notice at the same
//! time, being told takes half a round trip. Asking covers the rest.

use std::{collections::BTreeMap, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use tokio::time::{Instant, timeout_at};

use super::fast_election::Rank;
use crate::{
    Elections,
    message::{LeaderLostRequest, Reply, Request},
};
use orrery_concurrency::watch;
use orrery_proto::{
    care::Mark,
    peer::{self, Suspicion, SuspicionReply},
};
use orrery_types::{LogId, MemberId, Vote};

/// How much earlier or later than this member another voter is expected to notice the same loss.
const SPREAD: Duration = Duration::from_millis(100);

/// The latest suspicion that each voter has announced.
pub(crate) type Suspicions = watch::Sender<BTreeMap<MemberId, Announced>>;

/// A received [`Suspicion`].
#[derive(Clone, Copy)]
pub(crate) struct Announced {
    leader: Vote,
    last: Option<LogId>,
    received: Instant,
}

impl Elections<'_> {
    /// Records that `voter` has lost its leader.
    pub fn on_suspicion(self, voter: MemberId, suspicion: Suspicion) -> SuspicionReply {
        let announced = Announced {
            leader: Vote { term: suspicion.term, node: suspicion.leader, committed: true },
            last: suspicion.last.map(|mark| mark.id()),
            received: Instant::now(),
        };
        self.state.suspicions.send_modify(|all| {
            all.insert(voter, announced);
        });
        SuspicionReply {}
    }

    /// Tells `others` that `leader` is lost, without waiting for them.
    pub(super) fn announce_suspicion(self, leader: Vote, others: &[MemberId]) {
        let last = self.last_entry_as_candidate().map(|id| Mark::default().with_id(id));
        let suspicion = Suspicion { term: leader.term, leader: leader.node, last };
        for &voter in others {
            let raft = self.raft.clone();
            let request = peer::request::Request::Suspicion(suspicion);
            tokio::spawn(async move { raft.links().ask(voter, request).await });
        }
    }

    /// Returns the ranks of those `others` that have lost `leader` too. Once there are `needed`,
    /// waits only for answers that are not overdue, since a lost region may have several voters.
    pub(super) async fn collect_suspicions(
        self,
        leader: Vote,
        mut others: Vec<MemberId>,
        needed: usize,
    ) -> Vec<Rank> {
        let start = Instant::now();
        let answer = |voter| async move { (voter, self.suspicion_of(voter, leader).await) };
        let mut answers: FuturesUnordered<_> = others.iter().copied().map(answer).collect();
        let mut ranks = Vec::new();
        loop {
            let next = if ranks.len() < needed {
                answers.next().await
            } else {
                let times = others.iter().filter_map(|id| self.raft.0.peers.lowest_round_trip(*id));
                let due = start + times.max().unwrap_or_default() + SPREAD;
                timeout_at(due, answers.next()).await.ok().flatten()
            };
            let Some((voter, rank)) = next else { return ranks };
            others.retain(|other| *other != voter);
            ranks.extend(rank);
        }
    }

    /// Returns the rank of `voter` if it has lost `leader`.
    async fn suspicion_of(self, voter: MemberId, leader: Vote) -> Option<Rank> {
        // An older suspicion may have ended since.
        let is_current = |it: &Announced| it.leader == leader && it.received.elapsed() < SPREAD;
        let mut suspicions = self.state.suspicions.subscribe();
        let told = suspicions.wait_for(|all| all.get(&voter).is_some_and(is_current));
        let request = Request::LeaderLost(LeaderLostRequest { vote: leader });
        let asked = self.raft.0.peers.request(voter, request, self.raft.timing().heartbeat * 2);
        let last = tokio::select! {
            biased;
            reply = asked => match reply {
                Ok(Reply::LeaderLost(reply)) if reply.lost => reply.last,
                _ => return None,
            },
            Ok(all) = told => all.get(&voter)?.last,
        };
        Some(self.rank(last, voter))
    }
}
