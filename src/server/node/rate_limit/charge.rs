//! Charges a request to its tenants: an advance from each bucket before it runs, and a settlement
//! once its cost is known.
//!
//! Invariants:
//!
//! 1. A request that is cancelled while queued costs nothing.
//! 2. A request that is cancelled later costs its advance, or its work so far if that is more.
//! 3. An allowance pays at most [`SMALL_COST`] per request, and the budget pays the rest. If the
//!    request bypassed the budget's queue, the allowance is also blocked for as long as the budget
//!    takes to cover that excess.

use std::collections::BTreeMap;

use futures::future::OptionFuture;
use tokio::time::Instant;

use super::{
    attribution::{self, Line},
    estimate::Method,
    priority::Lane,
    tenant::Tenant,
    tenants::Payers,
};
use crate::{node::Error, storage::metering::Meter};
use base::rate_limit::cost::{Item, ONE, REPLACE, Units};

/// Maximum cost of a small request: 50 RU. A 4 KiB update costs 36 RU.
const SMALL: Units = Units(5000);

/// The advance that a scan takes from an allowance. Limits how many scans start at once.
const SMALL_SCAN: f64 = 10.0;

/// The properties of a request that are known at admission.
pub(super) struct Demand {
    pub(super) method: Method,
    pub(super) lane: Lane,
    pub(super) estimate: Vec<Item>,
    pub(super) floor: Units,
    /// The connection hash, and the bytes that the request holds while queued.
    pub(super) queued_as: (u64, usize),
}

/// An admitted request whose actual cost has yet to be settled.
pub struct Charge {
    payers: Payers,
    method: Method,
    lane: Lane,
    floor: Units,
    connection: u64,
    meter: Meter,
    /// Keyed by tenant index.
    shares: BTreeMap<usize, Share>,
    stage: Stage,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Waiting,
    Running,
    /// Settled at least once. A stream may pay again.
    Paid,
}

/// The part of a request that is charged to one tenant.
#[derive(Clone, Copy, Default)]
struct Share {
    estimate: Units,
    is_scan: bool,
    source: Source,
    /// Units taken from `source` and not yet settled.
    advance: f64,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Source {
    /// Recorded in the metrics only.
    #[default]
    Nothing,
    Budget,
    Allowance {
        has_passed_queue: bool,
    },
}

impl Charge {
    /// Waits for tokens from every tenant whose keys the request may touch.
    ///
    /// # Errors
    /// Fails if a tenant's queue is full.
    pub(super) async fn acquire(payers: Payers, demand: Demand) -> Result<Charge, Error> {
        let Demand { method, lane, mut estimate, floor, queued_as } = demand;
        if estimate.is_empty() {
            estimate.push(Item::without_keys(ONE));
        }
        let mut shares: BTreeMap<usize, Share> = BTreeMap::new();
        for item in &estimate {
            for at in payers.of(item.keys.as_ref()) {
                let share = shares.entry(at).or_default();
                share.estimate += item.units;
                share.is_scan |= item.is_scan();
            }
        }
        if let Some(largest) = shares.values_mut().max_by_key(|share| share.estimate) {
            largest.estimate = largest.estimate.max(floor);
        }
        let (meter, connection) = (Meter::new(payers.tenants.segments.clone()), queued_as.0);
        let queued_as = Some(queued_as).filter(|_| !payers.tenants.budgets.observe);
        let stage = Stage::Waiting;
        let mut charge = Charge { payers, method, lane, floor, connection, meter, shares, stage };
        for (at, share) in &mut charge.shares {
            let (tenant, heartbeats) =
                (charge.payers.tenant(*at), charge.payers.tenants.heartbeats());
            (share.source, share.advance) =
                share.draw((tenant, heartbeats), lane, queued_as).await?;
        }
        charge.stage = Stage::Running;
        Ok(charge)
    }

    /// Returns a meter whose measured work is added to the next payment.
    pub fn meter(&self) -> Meter {
        self.meter.clone()
    }

    /// Overrides the method under which the request is counted.
    pub fn count_as(&mut self, method: Method) {
        self.method = method;
    }

    /// Pays for the request, or for the next part of a stream. Returns the cost.
    pub fn pay(&mut self, items: &[Item]) -> Units {
        let mut lines = attribution::divide(&self.payers, items, &self.meter.take());
        let total: Units = lines.values().map(|line| line.price).sum();
        let missing = Units(std::mem::take(&mut self.floor).0.saturating_sub(total.0));
        if let Some((at, _)) = self.shares.iter().max_by_key(|(_, share)| share.estimate) {
            lines.entry(*at).or_default().price += missing;
        }
        self.settle(lines);
        total + missing
    }

    /// Waits until a stream may continue. A stream that has started is never rejected.
    pub async fn go_on(&self) {
        let waiting = self.shares.iter().filter(|(_, share)| share.source == Source::Budget);
        for (at, _) in waiting {
            let bucket = &self.payers.tenant(*at).bucket;
            if !self.payers.tenants.budgets.observe && !bucket.try_take(0.0) {
                let _ = bucket.take((self.connection, 0), || 0.0).await;
            }
        }
    }

    fn settle(&mut self, mut lines: BTreeMap<usize, Line>) {
        let is_first = std::mem::replace(&mut self.stage, Stage::Paid) == Stage::Running;
        for at in self.shares.keys() {
            lines.entry(*at).or_default();
        }
        for (at, line) in lines {
            // The request may not have named this tenant, as with the keys of a revoked lease.
            let unforeseen = Share { source: Source::Budget, ..Share::default() };
            let (tenant, share) =
                (self.payers.tenant(at), self.shares.entry(at).or_insert(unforeseen));
            let (advance, mut own) = (std::mem::take(&mut share.advance), line.price);
            let mut requests = u64::from(is_first && line.price > Units(0));
            // Deleting a key, with one comparison, was paid for when the key was written.
            let freed = if self.lane == Lane::Deletion { line.keys_deleted } else { 0 };
            let owed = Units(line.price.0.saturating_sub(freed * (REPLACE + ONE.0)));
            match share.source {
                Source::Nothing => {}
                Source::Budget => {
                    tenant.bucket.correct(owed.get() - advance);
                    if is_first && share.is_scan {
                        tenant.scanned(owed);
                    }
                }
                Source::Allowance { has_passed_queue } => {
                    pay_by_allowance((tenant, self.lane), (owed, advance), has_passed_queue);
                    if self.lane.is_heartbeat() {
                        let (heartbeats, small) =
                            (self.payers.tenants.heartbeats(), own.min(SMALL));
                        heartbeats.count(self.method, std::mem::take(&mut requests), small);
                        heartbeats.bucket.correct(small.get());
                        own = Units(own.0 - small.0);
                    }
                }
            }
            tenant.count(self.method, requests, own);
        }
    }
}

fn pay_by_allowance((tenant, lane): (&Tenant, Lane), (owed, advance): (Units, f64), closes: bool) {
    let Some(allowance) = tenant.allowances.of(lane) else { return };
    allowance.correct(owed.min(SMALL).get() - advance);
    if owed > SMALL {
        let excess = owed.get() - SMALL.get();
        tenant.bucket.correct(excess);
        if closes && let Some((rate, budget)) = allowance.rate().zip(tenant.bucket.rate()) {
            allowance.correct(excess * rate / budget.max(1.0));
        }
    }
}

impl Share {
    /// Takes the advance from the allowance or the budget, whichever has tokens first. Without
    /// `flow` (observe mode), only records that the request would have been throttled.
    async fn draw(
        self,
        (tenant, heartbeats): (&Tenant, &Tenant),
        lane: Lane,
        queued_as: Option<(u64, usize)>,
    ) -> Result<(Source, f64), Error> {
        let (least, allowance) = (self.estimate.get(), tenant.allowances.of(lane));
        let small = if self.is_scan { least.max(SMALL_SCAN) } else { least };
        let advance = || if self.is_scan { least.max(tenant.scan_estimate()) } else { least };
        if allowance.is_some_and(|it| it.try_take(small)) {
            return Ok((Source::Allowance { has_passed_queue: !tenant.bucket.is_open() }, small));
        }
        let units = advance();
        if tenant.bucket.try_take(units) {
            return Ok((Source::Budget, units));
        }
        tenant.throttled();
        if lane.is_heartbeat() {
            heartbeats.throttled();
        }
        let Some(queued_as) = queued_as else { return Ok((Source::Nothing, 0.0)) };
        let begun = Instant::now();
        let by_allowance = OptionFuture::from(allowance.map(|it| it.take(queued_as, || small)));
        let drawn = tokio::select! {
            biased;
            Some(Ok(units)) = by_allowance => (Source::Allowance { has_passed_queue: true }, units),
            Ok(units) = tenant.bucket.take(queued_as, advance) => (Source::Budget, units),
            else => return Err(Error::TooManyRequests),
        };
        tenant.meters.waited(begun.elapsed().as_secs_f64());
        Ok(drawn)
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let mut lines = attribution::divide(&self.payers, &[], &self.meter.take());
        if self.stage == Stage::Running {
            for (at, share) in &self.shares {
                let line = lines.entry(*at).or_default();
                line.price = line.price.max(Units((share.advance * 100.0) as u64));
            }
        }
        if self.stage != Stage::Paid || !lines.is_empty() {
            self.settle(lines);
        }
    }
}
