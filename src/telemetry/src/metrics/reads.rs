//! Read metrics, by consistency level.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::{counter::Counter, gauge::Gauge};

use super::{Family, Registrar};
use orrery_types::Level;

/// Metrics for client reads and `ReadIndex` rounds.
#[derive(Default)]
pub struct Reads {
    pub slow_rounds: Counter,
    pub failed_rounds: Counter,
    /// Background rounds, which keep bounded-staleness reads from having to wait.
    pub refresh_rounds: Counter,
    pub local_indexes: Counter,
    pub fallback: Gauge,
    pub clock_error: Gauge<f64, AtomicU64>,
    served: LevelCounters,
    failed: LevelCounters,
}

impl Reads {
    /// Counts a completed or failed read.
    pub fn record(&self, level: Level, succeeded: bool) {
        let by_level = if succeeded { &self.served } else { &self.failed };
        by_level.counters[level as usize].inc();
    }

    #[rustfmt::skip] // a table
    pub(super) fn register(&self, registry: &mut impl Registrar) {
        registry.register("etcd_server_slow_read_indexes",
            "Number of read index requests that timed out", self.slow_rounds.clone());
        registry.register("etcd_server_read_indexes_failed",
            "Number of failed read index requests", self.failed_rounds.clone());
        registry.register("orrery_freshness_rounds",
            "Number of background read index requests for bounded-staleness reads", self.refresh_rounds.clone());
        registry.register("orrery_local_read_indexes",
            "Number of read indexes from a leader lease or a closed timestamp", self.local_indexes.clone());
        registry.register("orrery_read_mode_fallback",
            "1 if this member cannot use the cluster's read mode", self.fallback.clone());
        registry.register("orrery_clock_error_bound_seconds",
            "Error bound of this member's clock; 0 if it is unknown or the read mode needs none", self.clock_error.clone());
        registry.register("orrery_reads",
            "Number of reads served, by consistency level", self.served.family.clone());
        registry.register("orrery_reads_failed",
            "Number of failed reads, by consistency level", self.failed.family.clone());
    }
}

/// One counter per consistency level, all created up front.
struct LevelCounters {
    family: Family<Counter, 1>,
    counters: [Counter; Level::ALL.len()],
}

impl Default for LevelCounters {
    fn default() -> LevelCounters {
        let family = Family::new(["level"]);
        LevelCounters { counters: Level::ALL.map(|level| family.with([level.name()])), family }
    }
}
