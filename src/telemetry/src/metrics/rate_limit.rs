//! Per-tenant rate limit metrics, named as in Cosmos DB.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::{counter::Counter, gauge::Gauge};

use crate::{Family, metrics, registrar::Labels};

const TENANT: [&str; 2] = ["tenant", "region"];
const METHOD: [&str; 3] = ["tenant", "region", "method"];

metrics! {
    pub struct RateLimit {
        pub denied: Counter, "orrery_denied_requests",
            "Number of requests that failed authentication or authorization before rate limiting";
        requests: Family<Counter, 3> = Family::new(METHOD), "TotalRequests",
            "Number of requests charged request units";
        units: Family<Counter<f64, AtomicU64>, 3> = Family::new(METHOD), "TotalRequestUnits",
            "Total request units consumed";
        provisioned: Family<Gauge<f64, AtomicU64>, 2> = Family::new(TENANT),
            "ProvisionedThroughput",
            "A tenant's provisioned RU/s, or its current level with autoscale";
        autoscale_max: Family<Gauge<f64, AtomicU64>, 2> = Family::new(TENANT),
            "AutoscaleMaxThroughput", "A tenant's autoscale maximum in RU/s";
        consumption: Family<Gauge<f64, AtomicU64>, 2> = Family::new(TENANT),
            "NormalizedRUConsumption",
            "Percentage of its provisioned RU/s that a tenant uses cluster-wide";
        throttled: Family<Counter, 2> = Family::new(TENANT), "orrery_throttled_requests",
            "Number of requests throttled, including in observe-only mode";
        wait_time: Family<Counter<f64, AtomicU64>, 2> = Family::new(TENANT),
            "orrery_throttled_seconds", "Total time that requests spent throttled";
    }
}

/// The series of one tenant.
pub struct TenantMetrics {
    parent: &'static RateLimit,
    labels: Labels<2>,
    methods: Vec<(Labels<3>, Counter, Counter<f64, AtomicU64>)>,
    throttled: Counter,
    wait_time: Counter<f64, AtomicU64>,
}

impl RateLimit {
    /// Resolves a tenant's series. [`TenantMetrics::count`] takes an index into `methods`.
    pub fn tenant(&'static self, tenant: &str, region: &str, methods: &[&str]) -> TenantMetrics {
        let labels = self.throttled.labels([tenant, region]);
        let method_series = |method: &&str| {
            let labels = self.requests.labels([tenant, region, *method]);
            let requests = self.requests.get_or_create(&labels).clone();
            let units = self.units.get_or_create(&labels).clone();
            (labels, requests, units)
        };
        let methods = methods.iter().map(method_series).collect();
        let throttled = self.throttled.get_or_create(&labels).clone();
        let wait_time = self.wait_time.get_or_create(&labels).clone();
        TenantMetrics { parent: self, labels, methods, throttled, wait_time }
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
        let parent = self.parent;
        for (labels, ..) in &self.methods {
            parent.requests.remove(labels);
            parent.units.remove(labels);
        }
        parent.throttled.remove(&self.labels);
        parent.wait_time.remove(&self.labels);
        for gauge in [&parent.provisioned, &parent.autoscale_max, &parent.consumption] {
            gauge.remove(&self.labels);
        }
    }
}
