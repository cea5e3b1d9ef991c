//! Charges a request to its tenants: an advance from each bucket before it runs, and a settlement
//! once its cost is known.
//!
//! Invariants:
//!
//! 1. A request that is cancelled while queued costs nothing.
//! 2. A request that is cancelled later costs its advance, or its work so far if that is more.
//! 3. An allowance pays at most [`SMALL_COST`] per request, and the budget pays the rest. If the
//!    request bypassed the budget's queue, the allowance also loses as many seconds of its rate as
//!    the budget takes to cover that excess.

use std::collections::BTreeMap;

use futures::future::OptionFuture;
use tokio::time::Instant;

use super::{
    attribution::{self, TenantCost},
    estimate::Method,
    priority::Priority,
    tenant::Tenant,
    tenants::Payers,
};
use crate::Error;
use orrery_proto::rate_limit::cost::{ONE, OpCost, REPLACE, Units};
use orrery_storage::metering::Meter;

/// Maximum cost of a small request: 50 RU. A 4 KiB update costs 36 RU.
const SMALL_COST: Units = Units(5000);

/// The advance that a scan takes from an allowance. Limits how many scans start at once.
const SCAN_ADVANCE: f64 = 10.0;

/// The properties of a request that are known at admission.
pub(super) struct Demand {
    pub(super) method: Method,
    pub(super) priority: Priority,
    pub(super) estimate: Vec<OpCost>,
    pub(super) min_cost: Units,
    /// The connection hash, and the bytes that the request holds while queued.
    pub(super) flow: (u64, usize),
}

/// An admitted request whose actual cost has yet to be settled.
pub struct Charge {
    payers: Payers,
    method: Method,
    priority: Priority,
    min_cost: Units,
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
    None,
    Budget,
    Allowance {
        bypassed: bool,
    },
}

impl Charge {
    /// Waits for tokens from every tenant whose keys the request may touch.
    ///
    /// # Errors
    /// Fails if a tenant's queue is full.
    pub(super) async fn acquire(payers: Payers, demand: Demand) -> Result<Charge, Error> {
        let Demand { method, priority, mut estimate, min_cost, flow } = demand;
        if estimate.is_empty() {
            estimate.push(OpCost::without_keys(ONE));
        }
        let mut shares: BTreeMap<usize, Share> = BTreeMap::new();
        for item in &estimate {
            for idx in payers.for_range(item.keys.as_ref()) {
                let share = shares.entry(idx).or_default();
                share.estimate += item.units;
                share.is_scan |= item.is_scan();
            }
        }
        if let Some(largest) = shares.values_mut().max_by_key(|share| share.estimate) {
            largest.estimate = largest.estimate.max(min_cost);
        }
        let meter = Meter::new(payers.tenants.segments.clone());
        let connection = flow.0;
        let flow = (!payers.tenants.budgets.observe).then_some(flow);
        let stage = Stage::Waiting;
        let mut charge =
            Charge { payers, method, priority, min_cost, connection, meter, shares, stage };
        for (idx, share) in &mut charge.shares {
            let tenant = charge.payers.tenant(*idx);
            let heartbeats = charge.payers.tenants.heartbeats();
            (share.source, share.advance) =
                share.take_advance(tenant, heartbeats, priority, flow).await?;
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
    pub fn pay(&mut self, items: &[OpCost]) -> Units {
        let mut costs = attribution::split(&self.payers, items, &self.meter.take());
        let total: Units = costs.values().map(|cost| cost.units).sum();
        let shortfall = Units(std::mem::take(&mut self.min_cost).0.saturating_sub(total.0));
        if let Some((idx, _)) = self.shares.iter().max_by_key(|(_, share)| share.estimate) {
            costs.entry(*idx).or_default().units += shortfall;
        }
        self.settle(costs);
        total + shortfall
    }

    /// Waits until a stream may continue. A stream that has started is never rejected.
    pub async fn throttle(&self) {
        let budgeted = self.shares.iter().filter(|(_, share)| share.source == Source::Budget);
        for (idx, _) in budgeted {
            let bucket = &self.payers.tenant(*idx).bucket;
            if !self.payers.tenants.budgets.observe && !bucket.try_take(0.0) {
                let _ = bucket.take(self.connection, 0, || 0.0).await;
            }
        }
    }

    fn settle(&mut self, mut costs: BTreeMap<usize, TenantCost>) {
        let is_first = std::mem::replace(&mut self.stage, Stage::Paid) == Stage::Running;
        for idx in self.shares.keys() {
            costs.entry(*idx).or_default();
        }
        for (idx, cost) in costs {
            // The request may not have named this tenant, as with the keys of a revoked lease.
            let implicit = Share { source: Source::Budget, ..Share::default() };
            let tenant = self.payers.tenant(idx);
            let share = self.shares.entry(idx).or_insert(implicit);
            let advance = std::mem::take(&mut share.advance);
            let mut counted = cost.units;
            let mut requests = u64::from(is_first && cost.units > Units(0));
            // Deleting a key, with one comparison, was paid for when the key was written.
            let freed = if self.priority == Priority::Deletion { cost.keys_deleted } else { 0 };
            let owed = Units(cost.units.0.saturating_sub(freed * (REPLACE + ONE.0)));
            match share.source {
                Source::None => {}
                Source::Budget => {
                    tenant.bucket.adjust(owed.get() - advance);
                    if is_first && share.is_scan {
                        tenant.record_scan(owed);
                    }
                }
                Source::Allowance { bypassed } => {
                    charge_allowance(tenant, self.priority, owed, advance, bypassed);
                    if self.priority.is_heartbeat() {
                        let heartbeats = self.payers.tenants.heartbeats();
                        let small = counted.min(SMALL_COST);
                        heartbeats.record(self.method, std::mem::take(&mut requests), small);
                        heartbeats.bucket.adjust(small.get());
                        counted = Units(counted.0 - small.0);
                    }
                }
            }
            tenant.record(self.method, requests, counted);
        }
    }
}

fn charge_allowance(
    tenant: &Tenant,
    priority: Priority,
    owed: Units,
    advance: f64,
    bypassed: bool,
) {
    let Some(allowance) = tenant.allowances.get(priority) else { return };
    allowance.adjust(owed.min(SMALL_COST).get() - advance);
    if owed > SMALL_COST {
        let excess = owed.get() - SMALL_COST.get();
        tenant.bucket.adjust(excess);
        if bypassed && let Some((rate, budget)) = allowance.rate().zip(tenant.bucket.rate()) {
            allowance.adjust(excess * rate / budget.max(1.0));
        }
    }
}

impl Share {
    /// Takes the advance from the allowance or the budget, whichever has tokens first. Without
    /// `flow` (observe mode), only records that the request would have been throttled.
    async fn take_advance(
        self,
        tenant: &Tenant,
        heartbeats: &Tenant,
        priority: Priority,
        flow: Option<(u64, usize)>,
    ) -> Result<(Source, f64), Error> {
        let min = self.estimate.get();
        let allowance = tenant.allowances.get(priority);
        let small = if self.is_scan { min.max(SCAN_ADVANCE) } else { min };
        let advance = || if self.is_scan { min.max(tenant.scan_estimate()) } else { min };
        if allowance.is_some_and(|b| b.try_take(small)) {
            return Ok((Source::Allowance { bypassed: !tenant.bucket.is_ready() }, small));
        }
        let units = advance();
        if tenant.bucket.try_take(units) {
            return Ok((Source::Budget, units));
        }
        tenant.record_throttle();
        if priority.is_heartbeat() {
            heartbeats.record_throttle();
        }
        let Some((flow, bytes)) = flow else { return Ok((Source::None, 0.0)) };
        let start = Instant::now();
        let by_allowance = OptionFuture::from(allowance.map(|b| b.take(flow, bytes, || small)));
        let taken = tokio::select! {
            biased;
            Some(Ok(units)) = by_allowance => (Source::Allowance { bypassed: true }, units),
            Ok(units) = tenant.bucket.take(flow, bytes, advance) => (Source::Budget, units),
            else => return Err(Error::TooManyRequests),
        };
        tenant.metrics.observe_wait(start.elapsed().as_secs_f64());
        Ok(taken)
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let mut costs = attribution::split(&self.payers, &[], &self.meter.take());
        if self.stage == Stage::Running {
            for (idx, share) in &self.shares {
                let cost = costs.entry(*idx).or_default();
                cost.units = cost.units.max(Units((share.advance * 100.0) as u64));
            }
        }
        if self.stage != Stage::Paid || !costs.is_empty() {
            self.settle(costs);
        }
    }
}
