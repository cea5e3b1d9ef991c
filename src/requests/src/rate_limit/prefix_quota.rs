//! Prefix quota support outside the state machine: counts the initial usage of a new quota, and
//! rejects over-quota writes early so that they neither queue nor enter the log.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;

use super::RateLimiter;
use crate::{Error, Freshness, leadership::leader_ticker};
use orrery_proto::{
    Format,
    throughput::{BudgetsSet, Limit, LimitUsage},
};
use orrery_state_machine::{
    View,
    prefix_quota::{self, Write},
    rate_limit,
};
use orrery_storage::off_thread;
use orrery_tables::migration::KeyedRequest;

/// Interval between attempts to make quotas set by an earlier release exact.
const UPGRADE_INTERVAL: Duration = Duration::from_secs(1);

impl RateLimiter {
    /// Returns whether the state machine enforces every prefix quota.
    pub fn are_quotas_exact(&self) -> bool {
        let budgets = self.budgets();
        budgets.limits().is_empty()
            || budgets.counted.is_some() && self.0.deps.members.borrow().format >= Format::QUOTAS
    }

    /// Checks a write against the prefix quotas in the current state.
    ///
    /// # Errors
    /// Fails if the write would exceed a quota, or the state cannot be read.
    pub async fn check_quotas(&self, write: Write<'_>) -> Result<(), Error> {
        let budgets = self.budgets();
        let mut is_limited = false;
        let mut visit = |key: &bytes::Bytes, _: &bytes::Bytes| {
            is_limited |= budgets.limits().iter().any(|q| key.starts_with(q.prefix.as_bytes()));
        };
        match write {
            Write::Put(put) => put.visit_ranges(&mut visit),
            Write::Txn(txn) => txn.visit_ranges(&mut visit),
        }
        if !is_limited || self.predict(write, Freshness::Any).await.is_ok() {
            return Ok(());
        }
        // This member may not yet have applied a deletion that freed space.
        self.predict(write, Freshness::Linearizable).await
    }

    async fn predict(&self, write: Write<'_>, freshness: Freshness) -> Result<(), Error> {
        let view = self.0.deps.reader.view(freshness).await?;
        let budgets = self.budgets();
        let rejection = match write {
            Write::Txn(txn) if !super::RequestCost::is_short(txn) => {
                let txn = txn.clone();
                off_thread(move || prefix_quota::predict(&view, &budgets, Write::Txn(&txn))).await
            }
            Write::Put(_) | Write::Txn(_) => prefix_quota::predict(&view, &budgets, write),
        };
        rejection?.map_or(Ok(()), |rejection| Err(Error::Rejected(rejection)))
    }

    /// Counts the current usage under the prefixes of `quotas`.
    pub(super) async fn count_usage(&self, quotas: Vec<Limit>) -> Result<LimitUsage, Error> {
        let view = self.0.deps.reader.view(Freshness::Linearizable).await?;
        let counted = off_thread(move || {
            let rows = view.keys().snapshot();
            let rev = view.keys().revision();
            let before = rate_limit::read(rows)?;
            let usage = prefix_quota::load(rows, rev, &before)?.unwrap_or_default();
            prefix_quota::count(rows, rev, &quotas, (before.limits(), &usage.prefixes))
        });
        Ok(counted.await?)
    }

    /// On the leader, re-proposes quotas that the state machine does not enforce yet, once all
    /// members support enforcement. Runs until Raft stops.
    pub(super) async fn upgrade_quotas(&self) {
        let deps = &self.0.deps;
        let mut ticker = leader_ticker::<()>(&deps.raft);
        let due = async || {
            // Block on the configuration, so that an idle leader runs no timer.
            let _ = deps.budgets.clone().wait_for(|_| !self.are_quotas_exact()).await;
            sleep(UPGRADE_INTERVAL).await;
        };
        while ticker.when(due()).await.is_some() {
            if !self.are_quotas_exact() && deps.formats.require(Format::QUOTAS).await.is_ok() {
                // A failure is retried on the next tick.
                let _ = self.set(BudgetsSet::clone(&self.budgets())).await;
            }
        }
    }

    fn budgets(&self) -> Arc<BudgetsSet> {
        self.0.deps.budgets.borrow().clone()
    }
}

/// Returns the usage under each quota's prefix. Empty if usage has not been counted.
pub(super) fn quota_usage(
    view: &View,
    budgets: &BudgetsSet,
) -> Result<Vec<Limit>, orrery_storage::Error> {
    let usage = prefix_quota::load(view.keys().snapshot(), view.keys().revision(), budgets)?;
    let pairs = budgets.limits().iter().zip(usage.unwrap_or_default().prefixes);
    Ok(pairs
        .map(|(limit, u)| Limit { prefix: limit.prefix.clone(), keys: u.keys, bytes: u.bytes })
        .collect())
}
