//! The list of metrics for `docs/reference/metrics.md`.

use std::collections::BTreeMap;

use super::{Format, Metrics};
use crate::process;
use orrery_api::{grpc, http::ConnectionLimiter};
use orrery_telemetry::Descriptor;

impl Metrics {
    /// Returns every family that a member can expose, by its name in the Prometheus text format.
    pub fn descriptors() -> BTreeMap<String, Descriptor> {
        let mut all = Vec::new();
        super::register(&mut all);
        grpc::Metrics::register(&mut all, grpc::MetricsLevel::Extensive);
        ConnectionLimiter::new(0).register(&mut all);
        for (name, kind, _, help) in process::METRICS {
            all.push(Descriptor { name, help, kind, labels: Vec::new() });
        }
        let exposed_name = |family: &Descriptor| match family.kind.as_str() {
            "counter" => Format::Classic.counter(family.name, "").0,
            _ => family.name.to_owned(),
        };
        all.into_iter().map(|family| (exposed_name(&family), family)).collect()
    }
}
