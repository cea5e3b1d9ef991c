//! Request units by tenant, under Cosmos DB's names.

use std::sync::atomic::AtomicU64;

use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

use super::Labels;

#[derive(Default)]
pub struct Throughput {
    /// Requests that were refused before they reached any budget.
    pub denied: Counter,
    requests: Family<Labels, Counter>,
    units: Family<Labels, Counter<f64, AtomicU64>>,
    throttled: Family<Labels, Counter>,
    waited: Family<Labels, Counter<f64, AtomicU64>>,
    provisioned: Family<Labels, Gauge<f64, AtomicU64>>,
    autoscale_max: Family<Labels, Gauge<f64, AtomicU64>>,
    consumption: Family<Labels, Gauge<f64, AtomicU64>>,
}

/// The series of one tenant.
pub struct TenantMeters {
    of: &'static Throughput,
    labels: Labels,
    methods: Vec<(Labels, Counter, Counter<f64, AtomicU64>)>,
    throttled: Counter,
    waited: Counter<f64, AtomicU64>,
}

impl Throughput {
    /// [`TenantMeters::count`] takes a position in `methods`.
    pub fn tenant(&'static self, tenant: &str, region: &str, methods: &[&str]) -> TenantMeters {
        let labels = vec![("tenant", tenant.to_owned()), ("region", region.to_owned())];
        let of_method = |method: &&str| {
            let labels = [&labels[..], &[("method", (*method).to_owned())]].concat();
            let requests = self.requests.get_or_create(&labels).clone();
            let units = self.units.get_or_create(&labels).clone();
            (labels, requests, units)
        };
        let methods = methods.iter().map(of_method).collect();
        let throttled = self.throttled.get_or_create(&labels).clone();
        let waited = self.waited.get_or_create(&labels).clone();
        TenantMeters { of: self, labels, methods, throttled, waited }
    }

    #[rustfmt::skip] // a table
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register("orrery_denied_requests",
            "Requests that failed authentication or authorisation", self.denied.clone());
        registry.register("TotalRequests",
            "Requests that were priced", self.requests.clone());
        registry.register("TotalRequestUnits",
            "What they have cost", self.units.clone());
        registry.register("ProvisionedThroughput",
            "A tenant's own request units a second; with autoscale, those that it has scaled to", self.provisioned.clone());
        registry.register("AutoscaleMaxThroughput",
            "The most that autoscale gives a tenant", self.autoscale_max.clone());
        registry.register("NormalizedRUConsumption",
            "Per cent of its own budget that a tenant draws in the whole cluster", self.consumption.clone());
        registry.register("orrery_throttled_requests",
            "Requests that have waited for their budget, or would have", self.throttled.clone());
        registry.register("orrery_throttled_seconds",
            "How long they have waited", self.waited.clone());
    }
}

impl TenantMeters {
    pub fn count(&self, method: usize, requests: u64, units: f64) {
        let (_, counted, cost) = &self.methods[method];
        counted.inc_by(requests);
        cost.inc_by(units);
    }

    pub fn throttled(&self) {
        self.throttled.inc();
    }

    pub fn waited(&self, seconds: f64) {
        self.waited.inc_by(seconds);
    }

    /// Request units a second, and the per cent of them that are drawn.
    pub fn budget(&self, provisioned: f64, autoscale_max: f64, consumption: f64) {
        self.of.provisioned.get_or_create(&self.labels).set(provisioned);
        self.of.autoscale_max.get_or_create(&self.labels).set(autoscale_max);
        self.of.consumption.get_or_create(&self.labels).set(consumption);
    }

    /// The tenant is gone, though requests of it may still be under way.
    pub fn forget(&self) {
        let Throughput {
            requests,
            units,
            throttled,
            waited,
            provisioned,
            autoscale_max,
            consumption,
            ..
        } = self.of;
        for (labels, ..) in &self.methods {
            requests.remove(labels);
            units.remove(labels);
        }
        throttled.remove(&self.labels);
        waited.remove(&self.labels);
        for gauge in [provisioned, autoscale_max, consumption] {
            gauge.remove(&self.labels);
        }
    }
}
