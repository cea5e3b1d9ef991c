//! Request and apply latency metrics, by request type.

use std::{sync::OnceLock, time::Duration};

use prometheus_client::metrics::counter::Counter;

use super::{Family, Histogram, latency_histogram};
use crate::{Buckets, metrics};
use orrery_types::RequestKind;

/// Resolved series, indexed by success. They are created on first use, as in etcd.
type SeriesCache = [OnceLock<Histogram>; 2];

metrics! {
    pub struct Operations {
        apply: Family<Histogram, 3> = Family::new_with(["version", "op", "success"], fine_buckets),
            "etcd_server_apply_duration_seconds",
            "Apply latency per entry; a batch's time is split evenly";
        request: Family<Histogram, 2> = Family::new_with(["type", "success"], latency_histogram),
            "etcd_server_request_duration_seconds", "End-to-end request latency";
        range: Family<Histogram, 1> = Family::new_with(["success"], fine_buckets),
            "etcd_server_range_duration_seconds", "Latency of range reads";
        slow: Counter, "etcd_server_slow_apply",
            "Number of entries that took longer than --warning-apply-duration to apply";
        apply_cache: [SeriesCache; RequestKind::COUNT];
        request_cache: [SeriesCache; RequestKind::COUNT];
        range_cache: SeriesCache;
    }
}

impl Operations {
    /// Records the time to apply an entry.
    #[inline]
    pub fn observe_apply(&self, kind: RequestKind, succeeded: bool, took: Duration) {
        let create = || self.apply.with(["v3", &format!("{kind:?}"), &succeeded.to_string()]);
        self.apply_cache[kind as usize][usize::from(succeeded)].get_or_init(create).observe(took);
    }

    /// Counts entries that took longer than `--warning-apply-duration`.
    pub fn count_slow(&self, entries: u32) {
        self.slow.inc_by(entries.into());
    }

    /// Records a request's latency, from arrival to outcome.
    #[inline]
    pub fn observe_request(&self, kind: RequestKind, succeeded: bool, took: Duration) {
        let create = || self.request.with([&format!("{kind:?}"), &succeeded.to_string()]);
        self.request_cache[kind as usize][usize::from(succeeded)].get_or_init(create).observe(took);
    }

    /// Returns the latencies of all requests that clients have sent so far.
    pub fn client_requests(&self) -> Buckets {
        use RequestKind::{
            Compaction, DeleteRange, LeaseGrant, LeaseRevoke, Put, Range, ReadonlyTxn, Txn,
        };
        let mut all = Buckets::default();
        for kind in [Range, Put, DeleteRange, Txn, ReadonlyTxn, Compaction, LeaseGrant, LeaseRevoke]
        {
            let series = self.request_cache[kind as usize].iter().filter_map(OnceLock::get);
            series.for_each(|histogram| all.add(&histogram.buckets()));
        }
        all
    }

    /// Records the time to read a range from a view.
    pub fn observe_range(&self, succeeded: bool, took: Duration) {
        let create = || self.range.with([&succeeded.to_string()]);
        self.range_cache[usize::from(succeeded)].get_or_init(create).observe(took);
    }
}

/// Returns a latency histogram with buckets from 0.1 ms.
fn fine_buckets() -> Histogram {
    Histogram::exponential(0.0001, 20)
}

#[cfg(test)]
mod tests {
    use prometheus_client::{encoding::text, registry::Registry};

    use super::*;

    #[test]
    fn series_appear_on_first_use() {
        let operations = Operations::default();
        let mut registry = Registry::default();
        operations.register(&mut registry);
        operations.observe_apply(RequestKind::Put, true, Duration::from_micros(150));
        operations.observe_apply(RequestKind::Put, true, Duration::from_millis(101));
        operations.count_slow(1);
        operations.observe_request(
            RequestKind::ClusterMemberAttrSet,
            false,
            Duration::from_secs(9),
        );
        operations.observe_range(false, Duration::from_nanos(1));
        let mut output = String::new();
        text::encode(&mut output, &registry).unwrap();
        for line in [
            r#"etcd_server_apply_duration_seconds_bucket{le="0.0002",version="v3",op="Put",success="true"} 1"#,
            r#"etcd_server_apply_duration_seconds_count{version="v3",op="Put",success="true"} 2"#,
            r#"etcd_server_request_duration_seconds_count{type="ClusterMemberAttrSet",success="false"} 1"#,
            r#"etcd_server_request_duration_seconds_bucket{le="8.192",type="ClusterMemberAttrSet",success="false"} 0"#,
            r#"etcd_server_range_duration_seconds_count{success="false"} 1"#,
            "etcd_server_slow_apply_total 1",
        ] {
            assert!(output.lines().any(|l| l == line), "{line}\n{output}");
        }
        assert!(!output.contains("DeleteRange"));
    }
}
