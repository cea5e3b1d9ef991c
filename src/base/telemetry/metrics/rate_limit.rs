//! Per-tenant rate limit metrics, named as in Cosmos DB.

use std::sync::atomic::AtomicU64;

use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

use super::Labels;

#[derive(Default)]
pub struct Throughput {
    /// Requests denied before rate limiting.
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
    /// Resolves a tenant's series. [`TenantMetrics::count`] takes an index into `methods`.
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
            "Number of requests that failed authentication or authorisation", self.denied.clone());
        registry.register("TotalRequests",
            "Number of requests charged request units", self.requests.clone());
        registry.register("TotalRequestUnits",
            "Request units consumed", self.units.clone());
        registry.register("ProvisionedThroughput",
            "A tenant's provisioned RU/s, or its current level with autoscale", self.provisioned.clone());
        registry.register("AutoscaleMaxThroughput",
            "A tenant's autoscale maximum in RU/s", self.autoscale_max.clone());
        registry.register("NormalizedRUConsumption",
            "Percentage of its provisioned RU/s that a tenant uses cluster-wide", self.consumption.clone());
        registry.register("orrery_throttled_requests",
            "Number of requests throttled, including in observe-only mode", self.throttled.clone());
        registry.register("orrery_throttled_seconds",
            "Total time that requests spent throttled", self.waited.clone());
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

    /// Sets the provisioned and maximum RU/s, and the percentage consumed.
    pub fn budget(&self, provisioned: f64, autoscale_max: f64, consumption: f64) {
        self.of.provisioned.get_or_create(&self.labels).set(provisioned);
        self.of.autoscale_max.get_or_create(&self.labels).set(autoscale_max);
        self.of.consumption.get_or_create(&self.labels).set(consumption);
    }

    /// Removes a deleted tenant's series. Its requests may still be in flight.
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
