//! Allowances: the per-priority capacity that a tenant has at this member on top of its budget.
//!
//! Each priority has its own bucket, so a tenant's deletions or locks cannot delay its heartbeats.

use std::{
    collections::HashSet,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

use super::{priority::Priority, token_bucket::TokenBucket};
use orrery_proto::{
    rate_limit::HEARTBEAT_RATE,
    throughput::{Budgets, Container},
};

/// Minimum rate of a small allowance in RU/s: enough for the leader elections of 80 controllers.
const RATE_MIN: u32 = 500;

/// Above the minimum, a small allowance is the tenant's budget divided by this.
const BUDGET_DIVISOR: u32 = 4;

/// Burst capacity of an allowance in seconds, for example for a control plane restart.
const BURST_SECS: f64 = 4.0;

/// A node's Lease gets its priority for one read and one renewal per interval. Kubelets renew every
/// 10 s.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Allowances {
    buckets: [TokenBucket; Priority::Normal as usize],
    /// The start of the current interval, and the hashes of the requests in it.
    renewed: Mutex<(Instant, HashSet<u64>)>,
}

impl Allowances {
    pub(super) fn new() -> Allowances {
        let buckets = std::array::from_fn(|_| TokenBucket::with_burst(BURST_SECS));
        Allowances { buckets, renewed: Mutex::new((Instant::now(), HashSet::new())) }
    }

    /// Sets the rates. A tenant without a budget is unlimited.
    pub(super) fn configure(&self, budgets: &Budgets, container: &Container) {
        let small = RATE_MIN.max(container.base_rate() / BUDGET_DIVISOR);
        let elections = if budgets.heartbeats > 0 { budgets.heartbeats } else { small };
        for (priority, rate) in [
            (Priority::NodeLease, budgets.heartbeats()),
            (Priority::Heartbeat, elections),
            (Priority::Lock, elections),
            (Priority::Deletion, small),
            (Priority::Lease, small),
            (Priority::Stream, HEARTBEAT_RATE),
            (Priority::Replay, small),
        ] {
            self.buckets[priority as usize].set_rate(container.has_budget().then(|| rate.into()));
        }
    }

    /// Returns the bucket for `priority`, or `None` for [`Priority::Normal`].
    pub(super) fn get(&self, priority: Priority) -> Option<&TokenBucket> {
        self.buckets.get(priority as usize)
    }

    /// Records `hash`, and returns whether it is new in the current interval.
    pub(super) fn is_first_renewal(&self, hash: u64) -> bool {
        let mut renewed = self.renewed.lock().unwrap_or_else(PoisonError::into_inner);
        if renewed.0.elapsed() >= RENEWAL_INTERVAL {
            *renewed = (Instant::now(), HashSet::new());
        }
        renewed.1.insert(hash)
    }
}
