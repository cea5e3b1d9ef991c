//! Prometheus metrics, named as in etcd.
//!
//! Metrics are process-wide, like the logger: code records them at the source, and `/metrics`
//! serves them. Updates are lock-free. Label sets are resolved once per connection or method, not
//! on every use.

mod backup;
mod migration;
mod operations;
mod peers;
mod rate_limit;
mod reads;
mod timing;

use std::{sync::LazyLock, time::Duration};

use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

use self::{
    backup::Admin,
    migration::Migration,
    operations::Operations,
    peers::{Peers, Snapshots},
    rate_limit::RateLimit,
    reads::Reads,
    timing::Timing,
};
pub use self::{peers::PeerMetrics, rate_limit::TenantMetrics};
use super::Histogram;

/// The process-wide metrics.
pub static METRICS: LazyLock<Metrics> = LazyLock::new(Metrics::default);

type Labels = Vec<(&'static str, String)>;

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
    pub migration: Migration,
    pub rate_limit: RateLimit,
    pub admin: Admin,
}

impl Metrics {
    pub fn register(&self, registry: &mut Registry) {
        let Metrics {
            disk,
            keys,
            compaction,
            leases,
            reads,
            watch,
            raft,
            operations,
            peers,
            snapshots,
            timing,
            migration,
            rate_limit,
            admin,
        } = self;
        disk.register(registry);
        keys.register(registry);
        compaction.register(registry);
        leases.register(registry);
        reads.register(registry);
        watch.register(registry);
        raft.register(registry);
        operations.register(registry);
        peers.register(registry);
        snapshots.register(registry);
        timing.register(registry);
        migration.register(registry);
        rate_limit.register(registry);
        admin.register(registry);
    }
}

/// Returns a latency histogram with buckets from 1 ms.
fn latency_histogram() -> Histogram {
    Histogram::exponential(0.001, 14)
}

/// Metrics for Raft log I/O and for the backend write that ends each apply batch.
pub struct Disk {
    pub log_sync: Histogram,
    pub log_write: Histogram,
    /// A gauge, to match etcd.
    pub log_bytes: Gauge,
    pub commit: Histogram,
    /// Time to create a snapshot for a client.
    pub snapshot: Histogram,
}

impl Default for Disk {
    fn default() -> Disk {
        Disk {
            log_sync: latency_histogram(),
            log_write: latency_histogram(),
            log_bytes: Gauge::default(),
            commit: latency_histogram(),
            snapshot: Histogram::exponential(0.01, 17),
        }
    }
}

impl Disk {
    #[rustfmt::skip] // a table
    fn register(&self, registry: &mut Registry) {
        registry.register("etcd_disk_wal_fsync_duration_seconds",
            "Latency of Raft log fsyncs", self.log_sync.clone());
        registry.register("etcd_disk_wal_write_duration_seconds",
            "Latency of Raft log writes", self.log_write.clone());
        registry.register("etcd_disk_wal_write_bytes_total",
            "Bytes written to the log", self.log_bytes.clone());
        registry.register("etcd_disk_backend_commit_duration_seconds",
            "Latency of backend commits", self.commit.clone());
        registry.register("etcd_disk_backend_snapshot_duration_seconds",
            "Time to create a snapshot for a client", self.snapshot.clone());
    }
}

/// Metrics for key-value operations.
pub struct Keys {
    pub puts: Counter,
    pub deletes: Counter,
    pub ranges: Counter,
    /// Entries that performed more than one operation.
    pub txns: Counter,
    /// Total size of the keys and values put. A gauge, to match etcd.
    pub put_bytes: Gauge,
    pub hash: Histogram,
    pub hash_kv: Histogram,
}

impl Default for Keys {
    fn default() -> Keys {
        Keys {
            puts: Counter::default(),
            deletes: Counter::default(),
            ranges: Counter::default(),
            txns: Counter::default(),
            put_bytes: Gauge::default(),
            hash: Histogram::exponential(0.01, 15),
            hash_kv: Histogram::exponential(0.01, 15),
        }
    }
}

impl Keys {
    #[rustfmt::skip] // a table
    fn register(&self, registry: &mut Registry) {
        registry.register("etcd_mvcc_put", "Puts applied", self.puts.clone());
        registry.register("etcd_mvcc_delete", "Keys deleted", self.deletes.clone());
        registry.register("etcd_mvcc_range", "Ranges read", self.ranges.clone());
        registry.register("etcd_mvcc_txn", "Transactions applied", self.txns.clone());
        registry.register("etcd_debugging_mvcc_total_put_size_in_bytes",
            "Bytes of the keys and values put", self.put_bytes.clone());
        registry.register("etcd_mvcc_hash_duration_seconds",
            "Time to hash the whole store", self.hash.clone());
        registry.register("etcd_mvcc_hash_rev_duration_seconds",
            "Time to hash the key space at a revision", self.hash_kv.clone());
    }
}

/// Metrics for the removal of compacted revisions.
pub struct Compaction {
    pub keys: Counter,
    /// Duration of a whole compaction, in milliseconds.
    pub total: Histogram,
    /// Duration of one step, in milliseconds. A step does not pause other work.
    pub step: Histogram,
    /// End of the last compaction, in Unix seconds.
    pub last: Gauge,
}

impl Default for Compaction {
    fn default() -> Compaction {
        Compaction {
            keys: Counter::default(),
            total: Histogram::exponential(100.0, 14),
            step: Histogram::exponential(1.0, 13),
            last: Gauge::default(),
        }
    }
}

impl Compaction {
    #[rustfmt::skip] // a table
    fn register(&self, registry: &mut Registry) {
        registry.register("etcd_debugging_mvcc_db_compaction_keys",
            "Versions removed by compaction", self.keys.clone());
        registry.register("etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
            "Total duration of compactions", self.total.clone());
        registry.register("etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
            "Duration of compaction steps", self.step.clone());
        registry.register("etcd_debugging_mvcc_db_compaction_last",
            "End of the last compaction in seconds since the epoch", self.last.clone());
    }
}

pub struct Leases {
    pub granted: Counter,
    pub revoked: Counter,
    pub renewed: Counter,
    pub expired: Counter,
    /// Granted TTLs, in seconds.
    pub ttl: Histogram,
}

impl Default for Leases {
    fn default() -> Leases {
        Leases {
            granted: Counter::default(),
            revoked: Counter::default(),
            renewed: Counter::default(),
            expired: Counter::default(),
            ttl: Histogram::exponential(1.0, 24),
        }
    }
}

impl Leases {
    #[rustfmt::skip] // a table
    fn register(&self, registry: &mut Registry) {
        registry.register("etcd_debugging_lease_granted",
            "Leases granted", self.granted.clone());
        registry.register("etcd_debugging_lease_revoked",
            "Leases revoked", self.revoked.clone());
        registry.register("etcd_debugging_lease_renewed",
            "Leases renewed by this member as leader", self.renewed.clone());
        registry.register("etcd_debugging_server_lease_expired",
            "Leases expired by this member as leader", self.expired.clone());
        registry.register("etcd_debugging_lease_ttl_total",
            "Granted lease TTLs in seconds", self.ttl.clone());
    }
}

pub struct Watch {
    pub events: Counter,
    failures: Family<Labels, Counter>,
    sent: Histogram,
    sent_event: Histogram,
    sent_control: Histogram,
    sent_progress: Histogram,
}

/// The type of a watch response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchSendKind {
    Events(u32),
    /// A watcher was created or canceled.
    Control,
    Progress,
}

impl Default for Watch {
    fn default() -> Watch {
        Watch {
            events: Counter::default(),
            failures: Family::default(),
            sent: latency_histogram(),
            sent_event: latency_histogram(),
            sent_control: latency_histogram(),
            sent_progress: latency_histogram(),
        }
    }
}

impl Watch {
    /// Counts a stream that failed on receive. Rare enough to resolve the labels each time.
    pub fn stream_failed(&self, api: &str) {
        let labels = vec![("Type", "receive".to_owned()), ("API", api.to_owned())];
        self.failures.get_or_create_owned(&labels).inc();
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

    #[rustfmt::skip] // a table
    fn register(&self, registry: &mut Registry) {
        registry.register("etcd_debugging_mvcc_events",
            "Events sent to watchers", self.events.clone());
        registry.register("etcd_network_server_stream_failures",
            "Streams that failed", self.failures.clone());
        registry.register("etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds",
            "Time to send watch responses with events", self.sent.clone());
        registry.register(
            "etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds",
            "Time to send watch responses, per event", self.sent_event.clone());
        registry.register("etcd_debugging_server_watch_send_loop_control_stream_duration_seconds",
            "Time to send watch create and cancel responses", self.sent_control.clone());
        registry.register("etcd_debugging_server_watch_send_loop_progress_duration_seconds",
            "Time to send watch progress notifications", self.sent_progress.clone());
    }
}

/// Metrics for heartbeats and learner promotion.
#[derive(Default)]
pub struct Raft {
    pub heartbeat_failures: Counter,
    pub promotions: Counter,
    promotion_failures: Family<Labels, Counter>,
}

impl Raft {
    pub fn promotion_failed(&self, reason: &str) {
        self.promotion_failures.get_or_create_owned(&vec![("Reason", reason.to_owned())]).inc();
    }

    #[rustfmt::skip] // a table
    fn register(&self, registry: &mut Registry) {
        registry.register("etcd_server_heartbeat_send_failures",
            "Heartbeats that could not be sent", self.heartbeat_failures.clone());
        registry.register("etcd_server_learner_promote_successes",
            "Learners promoted", self.promotions.clone());
        registry.register("etcd_server_learner_promote_failures",
            "Promotions that failed", self.promotion_failures.clone());
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text;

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
