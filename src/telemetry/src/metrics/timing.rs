//! Election timeout and peer round-trip metrics.

use std::{sync::atomic::AtomicU64, time::Duration};

use prometheus_client::metrics::{counter::Counter, gauge::Gauge};

use crate::metrics;

type Seconds = Gauge<f64, AtomicU64>;

metrics! {
    pub struct Timing {
        election: Seconds, "orrery_election_timeout_seconds",
            "This member's active election timeout";
        round_trip: Seconds, "orrery_farthest_voter_round_trip_seconds",
            "Typical round-trip time to the farthest voter, or 0 if unknown";
        pub changes: Counter, "orrery_timing_changes",
            "Number of election timeout changes since startup";
    }
}

impl Timing {
    /// Sets the active election timeout and the typical round-trip time to the farthest voter.
    pub fn set(&self, election: Duration, round_trip: Option<Duration>) {
        self.election.set(election.as_secs_f64());
        self.round_trip.set(round_trip.unwrap_or_default().as_secs_f64());
    }
}
