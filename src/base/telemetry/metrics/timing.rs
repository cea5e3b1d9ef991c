//! How long this member waits for a leader, and how far away the others are.

use std::{sync::atomic::AtomicU64, time::Duration};

use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};

type Seconds = Gauge<f64, AtomicU64>;

#[derive(Default)]
pub struct Timing {
    pub changes: Counter,
    election: Seconds,
    round_trip: Seconds,
}

impl Timing {
    /// The election timeout in force, and the usual round trip to the farthest voter, once it is
    /// known.
    pub fn show(&self, election: Duration, round_trip: Option<Duration>) {
        self.election.set(election.as_secs_f64());
        self.round_trip.set(round_trip.unwrap_or_default().as_secs_f64());
    }

    #[rustfmt::skip] // a table
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register("orrery_election_timeout_seconds",
            "The election timeout that this member goes by", self.election.clone());
        registry.register("orrery_farthest_voter_round_trip_seconds",
            "The usual round trip to the voter farthest from this member, 0 while it is not known",
            self.round_trip.clone());
        registry.register("orrery_timing_changes",
            "Changes of the election timeout since the start", self.changes.clone());
    }
}
