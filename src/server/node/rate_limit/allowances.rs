//! What one tenant may spend at this member beside its budget, in each lane.
//!
//! Lanes have separate buckets, so that a tenant's deletions or locks can't delay its heartbeats.

use std::{
    collections::HashSet,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

use super::{priority::Lane, token_bucket::Bucket};
use base::{
    proto::throughput::{Budgets, Container},
    rate_limit::HEARTBEATS,
};

/// Request units a second of a small allowance, at least: the leader elections of 80 controllers.
const RATE_MIN: u32 = 500;

/// Beyond that it is one part in this many of the tenant's budget.
const BUDGET_SHARE: u32 = 4;

/// Seconds of an allowance that can be spent at once, as when a control plane restarts.
const STOCK_SECS: f64 = 4.0;

/// A node's Lease is read or renewed at most once in this time. Kubelets renew every 10 s.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Allowances {
    buckets: [Bucket; Lane::Ordinary as usize],
    /// The start of the current interval, and the hashes of the requests in it.
    renewed: Mutex<(Instant, HashSet<u64>)>,
}

impl Allowances {
    pub(super) fn new() -> Allowances {
        let buckets = std::array::from_fn(|_| Bucket::with_stock(STOCK_SECS));
        Allowances { buckets, renewed: Mutex::new((Instant::now(), HashSet::new())) }
    }

    /// Sets the rates. A tenant without a budget has no bounds.
    pub(super) fn configure(&self, budgets: &Budgets, container: &Container) {
        let small = RATE_MIN.max(container.own() / BUDGET_SHARE);
        let elections = if budgets.heartbeats > 0 { budgets.heartbeats } else { small };
        for (lane, rate) in [
            (Lane::NodeLease, budgets.heartbeats()),
            (Lane::Heartbeat, elections),
            (Lane::Lock, elections),
            (Lane::Deletion, small),
            (Lane::Lease, small),
            (Lane::Stream, HEARTBEATS),
            (Lane::Replay, small),
        ] {
            self.buckets[lane as usize].set_rate(container.has_budget().then(|| rate.into()));
        }
    }

    /// `None` for [`Lane::Ordinary`].
    pub(super) fn of(&self, lane: Lane) -> Option<&Bucket> {
        self.buckets.get(lane as usize)
    }

    /// Whether no request with this hash has come in the current interval.
    pub(super) fn is_first_renewal(&self, hash: u64) -> bool {
        let mut renewed = self.renewed.lock().unwrap_or_else(PoisonError::into_inner);
        if renewed.0.elapsed() >= RENEWAL_INTERVAL {
            *renewed = (Instant::now(), HashSet::new());
        }
        renewed.1.insert(hash)
    }
}
