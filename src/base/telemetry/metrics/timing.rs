//! Election timeout and peer round-trip metrics.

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
    /// Sets the active election timeout and the typical round-trip time to the farthest voter.
    pub fn set(&self, election: Duration, round_trip: Option<Duration>) {
        self.election.set(election.as_secs_f64());
        self.round_trip.set(round_trip.unwrap_or_default().as_secs_f64());
    }

    #[rustfmt::skip] // a table
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register("orrery_election_timeout_seconds",
            "This member's active election timeout", self.election.clone());
        registry.register("orrery_farthest_voter_round_trip_seconds",
            "Typical round-trip time to the farthest voter, or 0 if unknown",
            self.round_trip.clone());
        registry.register("orrery_timing_changes",
            "Number of election timeout changes since startup", self.changes.clone());
    }
}
