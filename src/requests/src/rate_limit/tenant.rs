//! Per-tenant state at this member: token buckets and usage statistics.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

use super::{
    allowances::Allowances,
    estimate::{METHODS, Method},
    token_bucket::TokenBucket,
};
use orrery_proto::{
    rate_limit::cost::Units,
    throughput::{MinuteOfUsage, TenantUsage},
};
use orrery_telemetry::{METRICS, TenantMetrics};

const HISTORY_MINUTES: usize = 60;

pub(super) struct Tenant {
    /// `database/container`.
    pub(super) name: String,
    pub(super) bucket: TokenBucket,
    pub(super) allowances: Allowances,
    pub(super) metrics: TenantMetrics,
    created: Instant,
    stats: Mutex<Stats>,
}

#[derive(Default)]
struct Stats {
    /// Usage per minute, newest first. `minute` numbers the newest since the tenant's creation.
    minutes: VecDeque<MinuteOfUsage>,
    minute: u64,
    /// The last result of [`TokenBucket::sample`].
    sample: (f64, bool),
    /// Moving average of the cost of scans.
    scan: Option<f64>,
}

impl Tenant {
    pub(super) fn new(name: String, region: &str) -> Arc<Tenant> {
        let metrics = METRICS.rate_limit.tenant(&name, region, &METHODS);
        Arc::new(Tenant {
            name,
            bucket: TokenBucket::new(),
            allowances: Allowances::new(),
            metrics,
            created: Instant::now(),
            stats: Mutex::default(),
        })
    }

    /// Ends a sampling interval and stores the result for [`Tenant::usage`].
    pub(super) fn sample(&self, elapsed: Duration) {
        let sample = self.bucket.sample(elapsed);
        self.stats().sample = sample;
    }

    pub(super) fn usage(&self, with_minutes: bool) -> TenantUsage {
        let stats = self.stats();
        let (rate, saturated) = stats.sample;
        let minutes = stats.minutes.iter().copied().filter(|_| with_minutes).collect();
        TenantUsage { name: self.name.clone(), rate, is_hungry: saturated, minutes }
    }

    /// Returns the estimated cost of a scan: the moving average, or the whole bucket for the first
    /// scan. Without an estimate, all scans that arrive together would be admitted.
    pub(super) fn scan_estimate(&self) -> f64 {
        let recent = self.stats().scan;
        recent.unwrap_or_else(|| self.bucket.capacity())
    }

    /// Updates [`Tenant::scan_estimate`].
    pub(super) fn record_scan(&self, cost: Units) {
        let mut stats = self.stats();
        stats.scan = Some(stats.scan.map_or(cost.get(), |avg| (avg + cost.get()) / 2.0));
    }

    /// Records requests and their cost in the metrics and in the current minute.
    pub(super) fn record(&self, method: Method, requests: u64, cost: Units) {
        self.metrics.count(method as usize, requests, cost.get());
        let minute = &mut self.stats().minutes[0];
        minute.hundredths += cost.0;
        minute.requests += requests;
    }

    pub(super) fn record_throttle(&self) {
        self.stats().minutes[0].throttled += 1;
        self.metrics.inc_throttled();
    }

    /// Locks the statistics and rotates them so that the current minute is first.
    fn stats(&self) -> MutexGuard<'_, Stats> {
        let mut stats = self.stats.lock().unwrap_or_else(PoisonError::into_inner);
        let now = self.created.elapsed().as_secs() / 60;
        while stats.minutes.is_empty() || stats.minute < now {
            stats.minute += u64::from(!stats.minutes.is_empty());
            stats.minutes.push_front(MinuteOfUsage::default());
            stats.minutes.truncate(HISTORY_MINUTES);
        }
        stats
    }
}
