//! Liveness messages, which make failure detection independent of distance.
//!
//! openraft has one heartbeat in flight per follower, so their interval is at least a round trip.
//! Liveness messages overlap. A leader whose voters are all near sends none.

use std::time::Duration;

use futures::{StreamExt, stream::FuturesUnordered};

use crate::Raft;
use base::{
    proto::peer::{Liveness, LivenessReply, request::Request},
    types::{MemberId, Vote},
};

/// Interval between messages. Part of the peer protocol.
pub(crate) const INTERVAL: Duration = Duration::from_millis(50);

/// The round-trip time from which a voter counts as being in another region.
const DISTANT: Duration = Duration::from_millis(10);

impl Raft {
    /// Sends liveness messages in the terms that need them, until Raft stops.
    pub(crate) async fn run_liveness(self) {
        let mut leadership = self.leadership();
        let mut needed_in = None;
        // Like heartbeats, they are withheld while this member has no quorum.
        while let Ok(state) = leadership.wait_for(|state| state.leader == Some(self.id())).await {
            let send = async {
                while needed_in != Some(state.term) && !self.needs_liveness() {
                    self.ticks().sleep(self.timing().election).await;
                }
                needed_in = Some(state.term);
                self.broadcast_liveness(state.term).await;
            };
            tokio::select! {
                () = send => (),
                changed = leadership.changed() => if changed.is_err() {
                    return;
                },
            }
        }
    }

    fn needs_liveness(&self) -> bool {
        self.max_voter_distance().is_some_and(|round_trip| round_trip >= DISTANT)
    }

    /// Never returns. The request timeout bounds the messages in flight.
    async fn broadcast_liveness(&self, term: u64) {
        let mut in_flight = FuturesUnordered::new();
        loop {
            let others = self.voters().into_iter().filter(|voter| *voter != self.id());
            in_flight.extend(others.map(|voter| self.send_liveness(voter, term)));
            let tick = self.ticks().sleep(INTERVAL);
            let replies = in_flight.by_ref().chain(futures::stream::pending());
            replies.take_until(tick).count().await;
        }
    }

    async fn send_liveness(&self, voter: MemberId, term: u64) {
        self.ask(voter, Request::Liveness(Liveness { term })).await;
    }

    /// Handles a liveness message of `leader`.
    pub async fn on_liveness(&self, leader: MemberId, message: Liveness) -> LivenessReply {
        let vote = Vote { term: message.term, node: leader.0, committed: true };
        self.record_liveness(vote);
        LivenessReply {}
    }
}
