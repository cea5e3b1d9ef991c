//! Prometheus metrics, named as in etcd.
//!
//! Metrics are process-wide, like the logger: code records them at the source, and `/metrics`
//! serves them. Updates are lock-free. Label sets are resolved once per connection or method, not
//! on every use.

mod backup;
mod health;
mod migration;
mod operations;
mod peers;
mod rate_limit;
mod reads;
mod timing;

use std::{sync::LazyLock, time::Duration};

use prometheus_client::metrics::{counter::Counter, gauge::Gauge};

use self::{
    backup::Admin,
    health::Health,
    migration::Migration,
    operations::Operations,
    peers::{Peers, Snapshots},
    rate_limit::RateLimit,
    reads::Reads,
    timing::Timing,
};
pub use self::{peers::PeerMetrics, rate_limit::TenantMetrics};
use super::{Family, Histogram, Registrar};
use crate::metrics;

/// The process-wide metrics.
pub static METRICS: LazyLock<Metrics> = LazyLock::new(Metrics::default);

#[derive(Default)]
pub struct Metrics {
    pub disk: Disk,
    pub keys: Keys,
    pub compaction: Compaction,
    pub leases: Leases,
    pub reads: Reads,
    pub watch: Watch,
    pub raft: Raft,
    pub operations: Operations,
    pub peers: Peers,
    pub snapshots: Snapshots,
    pub timing: Timing,
    pub health: Health,
    pub migration: Migration,
    pub rate_limit: RateLimit,
    pub admin: Admin,
}

impl Metrics {
    pub fn register(&self, registry: &mut impl Registrar) {
        self.disk.register(registry);
        self.keys.register(registry);
        self.compaction.register(registry);
        self.leases.register(registry);
        self.reads.register(registry);
        self.watch.register(registry);
        self.raft.register(registry);
        self.operations.register(registry);
        self.peers.register(registry);
        self.snapshots.register(registry);
        self.timing.register(registry);
        self.health.register(registry);
        self.migration.register(registry);
        self.rate_limit.register(registry);
        self.admin.register(registry);
    }
}

/// Returns a latency histogram with buckets from 1 ms.
fn latency_histogram() -> Histogram {
    Histogram::exponential(0.001, 14)
}

metrics! {
    /// Metrics for Raft log I/O and for the backend write that ends each apply batch.
    pub struct Disk {
        pub memory_budget: Gauge, "orrery_memory_budget_bytes",
            "Memory that the caches and write buffers may use";
        pub log_sync: Histogram = latency_histogram(), "etcd_disk_wal_fsync_duration_seconds",
            "Latency of Raft log fsyncs";
        pub log_write: Histogram = latency_histogram(), "etcd_disk_wal_write_duration_seconds",
            "Latency of Raft log writes";
        // A gauge, to match etcd.
        pub log_bytes: Gauge, "etcd_disk_wal_write_bytes_total",
            "Total bytes written to the Raft log";
        pub commit: Histogram = latency_histogram(), "etcd_disk_backend_commit_duration_seconds",
            "Latency of backend commits";
        pub snapshot: Histogram = Histogram::exponential(0.01, 17),
            "etcd_disk_backend_snapshot_duration_seconds", "Time to create a snapshot for a client";
    }
}

metrics! {
    /// Metrics for key-value operations.
    pub struct Keys {
        pub puts: Counter, "etcd_mvcc_put", "Number of puts applied";
        pub deletes: Counter, "etcd_mvcc_delete", "Number of keys deleted";
        pub ranges: Counter, "etcd_mvcc_range", "Number of range reads";
        pub txns: Counter, "etcd_mvcc_txn",
            "Number of applied transactions that performed more than one operation";
        // A gauge, to match etcd.
        pub put_bytes: Gauge, "etcd_debugging_mvcc_total_put_size_in_bytes",
            "Total size of the keys and values written by puts";
        pub hash: Histogram = Histogram::exponential(0.01, 15), "etcd_mvcc_hash_duration_seconds",
            "Time to hash the whole store";
        pub hash_kv: Histogram = Histogram::exponential(0.01, 15),
            "etcd_mvcc_hash_rev_duration_seconds", "Time to hash the key space at a revision";
    }
}

metrics! {
    /// Metrics for the removal of compacted revisions.
    pub struct Compaction {
        pub keys: Counter, "etcd_debugging_mvcc_db_compaction_keys",
            "Number of key versions removed by compaction";
        pub total: Histogram = Histogram::exponential(100.0, 14),
            "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
            "Duration of a whole compaction, in milliseconds";
        pub step: Histogram = Histogram::exponential(1.0, 13),
            "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
            "Duration of one compaction step, in milliseconds. Steps do not pause other work";
        pub last: Gauge, "etcd_debugging_mvcc_db_compaction_last",
            "Unix time at which the last compaction finished, in seconds";
    }
}

metrics! {
    pub struct Leases {
        pub granted: Counter, "etcd_debugging_lease_granted", "Number of leases granted";
        pub revoked: Counter, "etcd_debugging_lease_revoked", "Number of leases revoked";
        pub renewed: Counter, "etcd_debugging_lease_renewed",
            "Number of lease renewals handled by this member as leader";
        pub expired: Counter, "etcd_debugging_server_lease_expired",
            "Number of leases expired by this member as leader";
        pub ttl: Histogram = Histogram::exponential(1.0, 24), "etcd_debugging_lease_ttl_total",
            "TTLs of granted leases, in seconds";
    }
}

metrics! {
    pub struct Watch {
        pub events: Counter, "etcd_debugging_mvcc_events", "Number of events sent to watchers";
        failures: Family<Counter, 2> = Family::new(["Type", "API"]),
            "etcd_network_server_stream_failures", "Number of failed client streams";
        sent: Histogram = latency_histogram(),
            "etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds",
            "Time to send watch responses with events";
        sent_event: Histogram = latency_histogram(),
            "etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds",
            "Time to send watch responses, per event";
        sent_control: Histogram = latency_histogram(),
            "etcd_debugging_server_watch_send_loop_control_stream_duration_seconds",
            "Time to send watch create and cancel responses";
        sent_progress: Histogram = latency_histogram(),
            "etcd_debugging_server_watch_send_loop_progress_duration_seconds",
            "Time to send watch progress notifications";
    }
}

/// The type of a watch response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchSendKind {
    Events(u32),
    /// A watcher was created or canceled.
    Control,
    Progress,
}

impl Watch {
    /// Counts a stream that failed on receive. Rare enough to resolve the labels each time.
    pub fn stream_failed(&self, api: &str) {
        self.failures.with(["receive", api]).inc();
    }

    /// Records how long the connection took to accept a response.
    pub fn observe_send(&self, kind: WatchSendKind, took: Duration) {
        match kind {
            WatchSendKind::Events(events) => {
                self.sent.observe(took);
                self.sent_event.observe(took / events.max(1));
            }
            WatchSendKind::Control => self.sent_control.observe(took),
            WatchSendKind::Progress => self.sent_progress.observe(took),
        }
    }
}

metrics! {
    /// Metrics for clients' proposals, heartbeats and learner promotion.
    pub struct Raft {
        pub proposals_pending: Gauge, "etcd_server_proposals_pending",
            "Number of client proposals in flight on this member";
        pub proposals_failed: Counter, "etcd_server_proposals_failed",
            "Number of client proposals on this member that failed or have an unknown outcome";
        pub heartbeat_failures: Counter, "etcd_server_heartbeat_send_failures",
            "Number of heartbeats that the leader failed to send";
        pub promotions: Counter, "etcd_server_learner_promote_successes",
            "Number of successful learner promotions";
        promotion_failures: Family<Counter, 1> = Family::new(["Reason"]),
            "etcd_server_learner_promote_failures", "Number of failed learner promotions";
    }
}

impl Raft {
    pub fn promotion_failed(&self, reason: &str) {
        self.promotion_failures.with([reason]).inc();
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::{encoding::text, registry::Registry};

    use super::*;

    /// Common metrics are covered by a separate test against a running cluster.
    #[test]
    fn rare_events_use_etcd_metric_names() {
        let metrics = Metrics::default();
        let mut registry = Registry::default();
        metrics.register(&mut registry);
        metrics.watch.stream_failed("watch");
        metrics.raft.promotion_failed("refused");
        drop(metrics.snapshots.sent.begin("a"));
        metrics.snapshots.received.begin("b").finish();
        let inflight = metrics.snapshots.received.begin("b");
        let mut output = String::new();
        text::encode(&mut output, &registry).unwrap();
        drop(inflight);
        for line in [
            r#"etcd_network_server_stream_failures_total{Type="receive",API="watch"} 1"#,
            r#"etcd_server_learner_promote_failures_total{Reason="refused"} 1"#,
            r#"etcd_network_snapshot_send_inflights_total{To="a"} 0"#,
            r#"etcd_network_snapshot_send_failures_total{To="a"} 1"#,
            r#"etcd_network_snapshot_receive_inflights_total{From="b"} 1"#,
            r#"etcd_network_snapshot_receive_success_total{From="b"} 1"#,
            r#"etcd_network_snapshot_receive_total_duration_seconds_count{From="b"} 1"#,
            r#"etcd_network_snapshot_receive_total_duration_seconds_bucket{le="51.2",From="b"} 1"#,
        ] {
            assert!(output.lines().any(|l| l == line), "{line}\n{output}");
        }
    }
}
