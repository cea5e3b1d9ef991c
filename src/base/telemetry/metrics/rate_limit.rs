//! Per-tenant rate limit metrics, named as in Cosmos DB.

use std::sync::atomic::AtomicU64;

use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

use super::Labels;

#[derive(Default)]
pub struct RateLimit {
    /// Requests denied before rate limiting.
    pub denied: Counter,
    requests: Family<Labels, Counter>,
    units: Family<Labels, Counter<f64, AtomicU64>>,
    throttled: Family<Labels, Counter>,
    wait_time: Family<Labels, Counter<f64, AtomicU64>>,
    provisioned: Family<Labels, Gauge<f64, AtomicU64>>,
    autoscale_max: Family<Labels, Gauge<f64, AtomicU64>>,
    consumption: Family<Labels, Gauge<f64, AtomicU64>>,
}

/// The series of one tenant.
pub struct TenantMetrics {
    parent: &'static RateLimit,
    labels: Labels,
    methods: Vec<(Labels, Counter, Counter<f64, AtomicU64>)>,
    throttled: Counter,
    wait_time: Counter<f64, AtomicU64>,
}

impl RateLimit {
    /// Resolves a tenant's series. [`TenantMetrics::count`] takes an index into `methods`.
    pub fn tenant(&'static self, tenant: &str, region: &str, methods: &[&str]) -> TenantMetrics {
        let labels = vec![("tenant", tenant.to_owned()), ("region", region.to_owned())];
        let method_series = |method: &&str| {
            let labels = [&labels[..], &[("method", (*method).to_owned())]].concat();
            let requests = self.requests.get_or_create(&labels).clone();
            let units = self.units.get_or_create(&labels).clone();
            (labels, requests, units)
        };
        let methods = methods.iter().map(method_series).collect();
        let throttled = self.throttled.get_or_create(&labels).clone();
        let wait_time = self.wait_time.get_or_create(&labels).clone();
        TenantMetrics { parent: self, labels, methods, throttled, wait_time }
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
            "Total time that requests spent throttled", self.wait_time.clone());
    }
}

impl TenantMetrics {
    pub fn count(&self, method: usize, requests: u64, units: f64) {
        let (_, count, cost) = &self.methods[method];
        count.inc_by(requests);
        cost.inc_by(units);
    }

    pub fn inc_throttled(&self) {
        self.throttled.inc();
    }

    pub fn observe_wait(&self, seconds: f64) {
        self.wait_time.inc_by(seconds);
    }

    /// Sets the provisioned and maximum RU/s, and the percentage consumed.
    pub fn set_budget(&self, provisioned: f64, autoscale_max: f64, consumption: f64) {
        self.parent.provisioned.get_or_create(&self.labels).set(provisioned);
        self.parent.autoscale_max.get_or_create(&self.labels).set(autoscale_max);
        self.parent.consumption.get_or_create(&self.labels).set(consumption);
    }

    /// Removes a deleted tenant's series. Its requests may still be in flight.
    pub fn remove(&self) {
        let RateLimit {
            requests,
            units,
            throttled,
            wait_time,
            provisioned,
            autoscale_max,
            consumption,
            ..
        } = self.parent;
        for (labels, ..) in &self.methods {
            requests.remove(labels);
            units.remove(labels);
        }
        throttled.remove(&self.labels);
        wait_time.remove(&self.labels);
        for gauge in [provisioned, autoscale_max, consumption] {
            gauge.remove(&self.labels);
        }
    }
}
