//! Liveness messages, which make failure detection independent of distance.
//!
//! openraft has one heartbeat in flight per follower, so their interval is at least a round trip.
//! Liveness messages overlap. A leader whose voters are all near sends them only to renew a lease.

use std::time::Duration;

use futures::{StreamExt, stream::FuturesUnordered};

use crate::Elections;
use orrery_proto::{
    peer::{Liveness, LivenessReply, reply::Reply, request::Request},
    read_mode::ReadMode,
};
use orrery_types::{MemberId, Vote};

/// Interval between messages. Part of the peer protocol.
const INTERVAL: Duration = Duration::from_millis(50);

/// The round-trip time from which a voter counts as being in another region.
const DISTANT: Duration = Duration::from_millis(10);

impl Elections<'_> {
    /// Sends liveness messages in the terms that need them, until Raft stops.
    pub(crate) async fn run_liveness(self) {
        let mut leadership = self.raft.leadership();
        let mut distant_in = None;
        // Like heartbeats, they are withheld while this member has no quorum.
        while let Ok(state) =
            leadership.wait_for(|state| state.leader == Some(self.raft.id())).await
        {
            tokio::select! {
                () = self.broadcast_liveness(state.term, &mut distant_in) => (),
                changed = leadership.changed() => if changed.is_err() {
                    return;
                },
            }
        }
    }

    /// Never returns. `distant_in` is the last term that had a distant voter. The request timeout
    /// bounds the messages in flight.
    async fn broadcast_liveness(self, term: u64, distant_in: &mut Option<u64>) {
        let mut mode = self.raft.0.reads.mode.subscribe();
        let mut in_flight = FuturesUnordered::new();
        loop {
            if *distant_in != Some(term) && self.raft.links().max_voter_distance() >= Some(DISTANT)
            {
                *distant_in = Some(term);
            }
            let message = Liveness { term, is_temporary: *distant_in != Some(term), lease_us: 0 };
            let mut pause = self.raft.timing().election;
            if *mode.borrow_and_update() == ReadMode::LeaderLease || !message.is_temporary {
                let others = self
                    .raft
                    .membership()
                    .voters()
                    .into_iter()
                    .filter(|voter| *voter != self.raft.id());
                in_flight.extend(others.map(|voter| self.send_liveness(voter, message)));
                pause = INTERVAL;
            }
            tokio::select! {
                () = self.raft.ticks().sleep(pause) => (),
                _ = mode.changed() => (),
                _ = in_flight.by_ref().chain(futures::stream::pending()).count() => (),
            }
        }
    }

    async fn send_liveness(self, voter: MemberId, message: Liveness) {
        let renewal = self.raft.reads().begin_renewal();
        let lease_us = renewal.map_or(0, |renewal| renewal.duration_us);
        let reply =
            self.raft.links().ask(voter, Request::Liveness(Liveness { lease_us, ..message })).await;
        if let Some(Reply::Liveness(LivenessReply { is_promised: true })) = reply
            && let Some(renewal) = renewal
        {
            let vote = Vote { term: message.term, node: self.raft.id().0, committed: true };
            self.raft.0.reads.record_promise(voter, vote, renewal);
        }
    }

    /// Handles a liveness message of `leader`.
    pub async fn on_liveness(self, leader: MemberId, message: Liveness) -> LivenessReply {
        let vote = Vote { term: message.term, node: leader.0, committed: true };
        if !message.is_temporary {
            self.record_liveness(vote);
        }
        LivenessReply { is_promised: self.raft.reads().promise(vote, message.lease_us).await }
    }
}
