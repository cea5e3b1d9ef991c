//! Metrics that etcd dashboards query but that have no equivalent in Orrery. They are always 0.

use prometheus_client::metrics::{counter::Counter, gauge::Gauge};

use orrery_telemetry::{Histogram, Registrar};

/// Counters of the v2 store, which etcd 3.7 still exports, and of the gRPC proxy, which is a
/// separate process.
const COUNTERS: &[&str] = &[
    "etcd_debugging_store_expires",
    "etcd_debugging_store_watch_requests",
    "etcd_grpc_proxy_events_coalescing",
];

const GAUGES: &[&str] = &[
    "etcd_debugging_store_watchers",
    "etcd_grpc_proxy_cache_hits_total",
    "etcd_grpc_proxy_cache_keys_total",
    "etcd_grpc_proxy_cache_misses_total",
    "etcd_grpc_proxy_watchers_coalescing_total",
];

/// Histograms of bbolt commit phases, separate snapshot files and the in-memory index, as (name,
/// first bucket bound, bucket count).
const HISTOGRAMS: &[(&str, f64, i32)] = &[
    ("etcd_debugging_disk_backend_commit_rebalance_duration_seconds", 0.001, 14),
    ("etcd_debugging_disk_backend_commit_spill_duration_seconds", 0.001, 14),
    ("etcd_debugging_snap_save_marshalling_duration_seconds", 0.001, 14),
    ("etcd_debugging_snap_save_total_duration_seconds", 0.001, 14),
    ("etcd_snap_fsync_duration_seconds", 0.001, 14),
    ("etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds", 0.5, 14),
];

pub(super) fn register(registry: &mut impl Registrar) {
    const HELP: &str = "Always 0; exported for compatibility with etcd dashboards";
    for name in COUNTERS {
        registry.register(name, HELP, Counter::<u64>::default());
    }
    for name in GAUGES {
        registry.register(name, HELP, Gauge::<i64>::default());
    }
    for (name, first, count) in HISTOGRAMS {
        registry.register(name, HELP, Histogram::exponential(*first, *count));
    }
}
