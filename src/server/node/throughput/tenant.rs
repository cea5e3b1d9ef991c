//! One tenant at this member: its bucket, and what its requests have cost.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

use super::bucket::Bucket;
use crate::node::Error;
use base::{
    proto::throughput::{MinuteOfUsage, TenantUsage},
    telemetry::{METERS, TenantMeters},
    throughput::price::Units,
};

const MINUTES_KEPT: usize = 60;

/// Under which name a request is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    Range,
    RangeStream,
    Put,
    DeleteRange,
    Txn,
    Compact,
    Watch,
    Lease,
}

const METHODS: [&str; 8] =
    ["Range", "RangeStream", "Put", "DeleteRange", "Txn", "Compact", "Watch", "Lease"];

pub(super) struct Tenant {
    /// `database/container`.
    pub(super) name: String,
    pub(super) bucket: Bucket,
    pub(super) meters: TenantMeters,
    begun: Instant,
    kept: Mutex<Kept>,
}

#[derive(Default)]
struct Kept {
    /// The current one first, which is this many after the first.
    minutes: VecDeque<MinuteOfUsage>,
    minute: u64,
    /// What [`Bucket::read`] has said last.
    reading: (f64, bool),
    /// What its lists have cost lately.
    list: Option<f64>,
}

/// A request that has passed, to be told what it has cost.
pub struct Charge {
    tenant: Arc<Tenant>,
    method: Method,
    /// What was drawn for it in advance; `None` if it draws on no budget.
    advance: Option<f64>,
    /// Its connection, if it waits when the budget is spent.
    flow: Option<u64>,
    is_list: bool,
    is_counted: bool,
}

impl Tenant {
    pub(super) fn new(name: String, region: &str) -> Arc<Tenant> {
        let meters = METERS.throughput.tenant(&name, region, &METHODS);
        Arc::new(Tenant {
            name,
            bucket: Bucket::new(),
            meters,
            begun: Instant::now(),
            kept: Mutex::default(),
        })
    }

    /// Ends a stretch of time for [`Tenant::usage`].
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

    /// A list is taken to cost what the last ones have; the first, all that there is. Otherwise all
    /// that arrive together would pass.
    fn advance(&self, least: Option<Units>) -> f64 {
        let of_list = || self.kept().list;
        least.map(Units::get).or_else(of_list).unwrap_or_else(|| self.bucket.stock())
    }

    fn throttled(&self) {
        self.kept().minutes[0].throttled += 1;
        self.meters.throttled();
    }

    /// With the current minute in front.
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

impl Charge {
    pub(super) fn free(tenant: Arc<Tenant>, method: Method) -> Charge {
        Charge { tenant, method, advance: None, flow: None, is_list: false, is_counted: false }
    }

    /// `None` if it would have to wait. `least` is what it costs at least; `None` for a list.
    pub(super) fn at_once(
        tenant: Arc<Tenant>,
        method: Method,
        least: Option<Units>,
    ) -> Option<Charge> {
        let advance = tenant.advance(least);
        tenant.bucket.try_take(advance).then(|| Charge::drawn(tenant, method, least, advance))
    }

    /// `waits` has its connection and its bytes; without, it is only noted that it would wait.
    pub(super) async fn in_turn(
        tenant: Arc<Tenant>,
        method: Method,
        least: Option<Units>,
        waits: Option<(u64, usize)>,
    ) -> Result<Charge, Error> {
        let mut charge = match (Charge::at_once(tenant.clone(), method, least), waits) {
            (Some(charge), _) => charge,
            (None, None) => {
                tenant.throttled();
                Charge::free(tenant, method)
            }
            (None, Some(waits)) => {
                tenant.throttled();
                let begun = Instant::now();
                let advance = tenant.bucket.take(waits, || tenant.advance(least)).await?;
                tenant.meters.waited(begun.elapsed().as_secs_f64());
                Charge::drawn(tenant, method, least, advance)
            }
        };
        charge.flow = waits.map(|(flow, _)| flow);
        Ok(charge)
    }

    fn drawn(tenant: Arc<Tenant>, method: Method, least: Option<Units>, advance: f64) -> Charge {
        let mut charge = Charge::free(tenant, method);
        (charge.advance, charge.is_list) = (Some(advance), least.is_none());
        charge
    }

    /// Tells what it has cost, or a part of a stream. A request that ends without has cost its
    /// advance.
    pub fn pay(&mut self, price: Units) {
        if let Some(advance) = &mut self.advance {
            self.tenant.bucket.correct(price.get() - std::mem::take(advance));
        }
        let requests = u64::from(!std::mem::replace(&mut self.is_counted, true));
        self.tenant.meters.count(self.method as usize, requests, price.get());
        let mut kept = self.tenant.kept();
        kept.minutes[0].hundredths += price.0;
        kept.minutes[0].requests += requests;
        if self.is_list && requests == 1 {
            kept.list = Some(kept.list.map_or(price.get(), |before| (before + price.get()) / 2.0));
        }
    }

    /// Waits until a stream may go on. One that has begun is not refused.
    pub async fn go_on(&self) {
        if let Some(flow) = self.flow.filter(|_| !self.tenant.bucket.try_take(0.0)) {
            let _ = self.tenant.bucket.take((flow, 0), || 0.0).await;
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        if !self.is_counted {
            self.is_list = false;
            self.pay(Units((self.advance.unwrap_or(0.0) * 100.0) as u64));
        }
    }
}
