//! Request and apply latency metrics, by request type.

use std::{sync::OnceLock, time::Duration};

use prometheus_client::{
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};

use super::{Histogram, Labels, latency_histogram};
use crate::types::RequestKind;

pub struct Operations {
    apply: LazyHistograms,
    request: LazyHistograms,
    range: LazyHistograms,
    slow: Counter,
}

impl Default for Operations {
    fn default() -> Operations {
        let fast = || Histogram::exponential(0.0001, 20);
        Operations {
            apply: LazyHistograms::new(fast),
            request: LazyHistograms::new(latency_histogram),
            range: LazyHistograms::new(fast),
            slow: Counter::default(),
        }
    }
}

impl Operations {
    /// Records the time to apply an entry.
    pub fn observe_apply(&self, kind: RequestKind, succeeded: bool, took: Duration) {
        let labels = |success: String| {
            let op = ("op", format!("{kind:?}"));
            vec![("version", "v3".to_owned()), op, ("success", success)]
        };
        self.apply.histogram(kind, succeeded, labels).observe(took);
    }

    /// Counts entries that took longer than `--warning-apply-duration`.
    pub fn count_slow(&self, entries: u32) {
        self.slow.inc_by(entries.into());
    }

    /// Records a request's latency, from arrival to outcome.
    pub fn observe_request(&self, kind: RequestKind, succeeded: bool, took: Duration) {
        let labels = |success: String| vec![("type", format!("{kind:?}")), ("success", success)];
        self.request.histogram(kind, succeeded, labels).observe(took);
    }

    /// Records the time to read a range from a view.
    pub fn observe_range(&self, succeeded: bool, took: Duration) {
        let labels = |success: String| vec![("success", success)];
        self.range.histogram(RequestKind::Range, succeeded, labels).observe(took);
    }

    #[rustfmt::skip] // a table
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register("etcd_server_apply_duration_seconds",
            "Apply latency per entry; a batch's time is split evenly",
            self.apply.family.clone());
        registry.register("etcd_server_request_duration_seconds",
            "End-to-end request latency", self.request.family.clone());
        registry.register("etcd_server_range_duration_seconds",
            "Latency of range reads", self.range.family.clone());
        registry.register("etcd_server_slow_apply", "Slow applies", self.slow.clone());
    }
}

/// Histograms whose series are created on first use, as in etcd.
struct LazyHistograms {
    family: Family<Labels, Histogram, fn() -> Histogram>,
    /// Resolved series, indexed by request kind and then by success.
    cache: [[OnceLock<Histogram>; 2]; RequestKind::COUNT],
}

impl LazyHistograms {
    fn new(constructor: fn() -> Histogram) -> LazyHistograms {
        LazyHistograms {
            family: Family::new_with_constructor(constructor),
            cache: Default::default(),
        }
    }

    fn histogram(
        &self,
        kind: RequestKind,
        succeeded: bool,
        labels: impl FnOnce(String) -> Labels,
    ) -> &Histogram {
        self.cache[kind as usize][usize::from(succeeded)]
            .get_or_init(|| self.family.get_or_create_owned(&labels(succeeded.to_string())))
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text;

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
