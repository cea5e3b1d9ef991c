//! Prefix quota support outside the state machine: counts the initial usage of a new quota, and
//! rejects over-quota writes early so that they neither queue nor enter the log.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;

use super::Throughput;
use crate::{
    migration::NamesKeys,
    node::{Error, Freshness, leadership::while_leading},
    state_machine::{
        View,
        prefix_quota::{self, Write},
        rate_limit,
    },
    storage::{self, off_thread},
};
use base::{
    proto::throughput::{BudgetsSet, Limit, LimitUsage},
    types::Format,
};

/// Interval between attempts to make quotas set by an earlier release exact.
const UPGRADE_INTERVAL: Duration = Duration::from_secs(1);

impl Throughput {
    /// Returns whether the state machine enforces every prefix quota.
    pub(crate) fn are_limits_exact(&self) -> bool {
        let budgets = self.budgets();
        budgets.limits().is_empty()
            || budgets.counted.is_some() && self.0.parts.members.borrow().format >= Format::LIMITS
    }

    /// Checks a write against the prefix quotas in the current state.
    ///
    /// # Errors
    /// Fails if the write would exceed a quota, or the state cannot be read.
    pub(crate) async fn check_limits(&self, write: Write<'_>) -> Result<(), Error> {
        let budgets = self.budgets();
        let mut is_limited = false;
        let mut visit = |key: &bytes::Bytes, _: &bytes::Bytes| {
            is_limited |= budgets.limits().iter().any(|it| key.starts_with(it.prefix.as_bytes()));
        };
        match write {
            Write::Put(put) => put.each_range(&mut visit),
            Write::Txn(txn) => txn.each_range(&mut visit),
        }
        if !is_limited || self.predict(write, Freshness::Any).await.is_ok() {
            return Ok(());
        }
        // This member may not yet have applied a deletion that freed space.
        self.predict(write, Freshness::Linearizable).await
    }

    async fn predict(&self, write: Write<'_>, freshness: Freshness) -> Result<(), Error> {
        let view = self.0.parts.reader.view(freshness).await?;
        let budgets = self.budgets();
        let rejection = match write {
            Write::Txn(txn) if !super::Priced::is_short(txn) => {
                let txn = txn.clone();
                off_thread(move || prefix_quota::predict(&view, &budgets, Write::Txn(&txn))).await
            }
            Write::Put(_) | Write::Txn(_) => prefix_quota::predict(&view, &budgets, write),
        };
        rejection?.map_or(Ok(()), |rejection| Err(Error::Rejected(rejection)))
    }

    /// Counts the current usage under the prefixes of `quotas`.
    pub(super) async fn count(&self, wanted: Vec<Limit>) -> Result<LimitUsage, Error> {
        let view = self.0.parts.reader.view(Freshness::Linearizable).await?;
        let counted = off_thread(move || {
            let (rows, at) = (view.keys().snapshot(), view.keys().revision());
            let before = rate_limit::read(rows)?;
            let known = prefix_quota::stored(rows, at, &before)?.unwrap_or_default();
            prefix_quota::count((rows, at), &wanted, (before.limits(), &known.prefixes))
        });
        Ok(counted.await?)
    }

    /// On the leader, re-proposes quotas that the state machine does not enforce yet, once all
    /// members support enforcement. Runs until Raft stops.
    pub(super) async fn upgrade_limits(&self) {
        let parts = &self.0.parts;
        let mut turns = while_leading::<()>(&parts.raft);
        let due = async || {
            // Block on the configuration, so that an idle leader runs no timer.
            let _ = parts.budgets.clone().wait_for(|_| !self.are_limits_exact()).await;
            sleep(UPGRADE_INTERVAL).await;
        };
        while turns.when(due()).await.is_some() {
            if !self.are_limits_exact() && parts.formats.require(Format::LIMITS).await.is_ok() {
                // A failure is retried on the next tick.
                let _ = self.set(BudgetsSet::clone(&self.budgets())).await;
            }
        }
    }

    fn budgets(&self) -> Arc<BudgetsSet> {
        self.0.parts.budgets.borrow().clone()
    }
}

/// Returns the usage under each quota's prefix. Empty if usage has not been counted.
pub(super) fn stored(view: &View, budgets: &BudgetsSet) -> Result<Vec<Limit>, storage::Error> {
    let usage = prefix_quota::stored(view.keys().snapshot(), view.keys().revision(), budgets)?;
    let each = budgets.limits().iter().zip(usage.unwrap_or_default().prefixes);
    Ok(each
        .map(|(limit, it)| Limit { prefix: limit.prefix.clone(), keys: it.keys, bytes: it.bytes })
        .collect())
}
