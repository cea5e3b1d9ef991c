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
    token_bucket::Bucket,
};
use base::{
    proto::throughput::{MinuteOfUsage, TenantUsage},
    rate_limit::cost::Units,
    telemetry::{METERS, TenantMeters},
};

const MINUTES_KEPT: usize = 60;

pub(super) struct Tenant {
    /// `database/container`.
    pub(super) name: String,
    pub(super) bucket: Bucket,
    pub(super) allowances: Allowances,
    pub(super) meters: TenantMeters,
    begun: Instant,
    kept: Mutex<Kept>,
}

#[derive(Default)]
struct Kept {
    /// Usage per minute, newest first. `minute` numbers the newest since the tenant's creation.
    minutes: VecDeque<MinuteOfUsage>,
    minute: u64,
    /// The last result of [`TokenBucket::sample`].
    reading: (f64, bool),
    /// Moving average of the cost of scans.
    scan: Option<f64>,
}

impl Tenant {
    pub(super) fn new(name: String, region: &str) -> Arc<Tenant> {
        let meters = METERS.throughput.tenant(&name, region, &METHODS);
        Arc::new(Tenant {
            name,
            bucket: Bucket::new(),
            allowances: Allowances::new(),
            meters,
            begun: Instant::now(),
            kept: Mutex::default(),
        })
    }

    /// Ends a sampling interval and stores the result for [`Tenant::usage`].
    pub(super) fn read(&self, since: Duration) {
        let reading = self.bucket.read(since);
        self.kept().reading = reading;
    }

    pub(super) fn usage(&self, with_minutes: bool) -> TenantUsage {
        let kept = self.kept();
        let (rate, is_hungry) = kept.reading;
        let minutes = kept.minutes.iter().copied().filter(|_| with_minutes).collect();
        TenantUsage { name: self.name.clone(), rate, is_hungry, minutes }
    }

    /// Returns the estimated cost of a scan: the moving average, or the whole bucket for the first
    /// scan. Without an estimate, all scans that arrive together would be admitted.
    pub(super) fn scan_estimate(&self) -> f64 {
        let recent = self.kept().scan;
        recent.unwrap_or_else(|| self.bucket.stock())
    }

    /// Updates [`Tenant::scan_estimate`].
    pub(super) fn scanned(&self, price: Units) {
        let mut kept = self.kept();
        kept.scan = Some(kept.scan.map_or(price.get(), |before| (before + price.get()) / 2.0));
    }

    /// Records requests and their cost in the metrics and in the current minute.
    pub(super) fn count(&self, method: Method, requests: u64, price: Units) {
        self.meters.count(method as usize, requests, price.get());
        let minute = &mut self.kept().minutes[0];
        minute.hundredths += price.0;
        minute.requests += requests;
    }

    pub(super) fn throttled(&self) {
        self.kept().minutes[0].throttled += 1;
        self.meters.throttled();
    }

    /// Locks the statistics and rotates them so that the current minute is first.
    fn kept(&self) -> MutexGuard<'_, Kept> {
        let mut kept = self.kept.lock().unwrap_or_else(PoisonError::into_inner);
        let now = self.begun.elapsed().as_secs() / 60;
        while kept.minutes.is_empty() || kept.minute < now {
            kept.minute += u64::from(!kept.minutes.is_empty());
            kept.minutes.push_front(MinuteOfUsage::default());
            kept.minutes.truncate(MINUTES_KEPT);
        }
        kept
    }
}
