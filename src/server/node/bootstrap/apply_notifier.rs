//! Publishes the results of the apply thread to the rest of the member, in log order.

use std::sync::{Arc, OnceLock};

use tokio::time::Instant;
use tracing::{error, info};

use crate::{
    alarm::Alarms,
    auth,
    membership::Members,
    migration::Connections,
    mvcc::Head,
    node::{
        auth::Tokens, compaction::Compactions, lease::lessor::LeaseKeeper,
        proposal::pending::Replies,
    },
    raft::{Content, Notice},
    state_machine::{Reply, View, rate_limit, region_policy},
    storage::Storage,
};
use base::{proto::throughput::BudgetsSet, region::Account, sync::watch, types::Identity};

/// Notifies the member's components of applied entries and installed snapshots.
pub(crate) struct Announcer {
    pub(crate) identity: Identity,
    pub(crate) storage: Storage,
    pub(crate) replies: Replies,
    pub(crate) members: watch::Sender<Arc<Members>>,
    pub(crate) account: watch::Sender<Option<Arc<Account>>>,
    pub(crate) alarms: watch::Sender<Arc<Alarms>>,
    pub(crate) connections: watch::Sender<Arc<Connections>>,
    pub(crate) budgets: watch::Sender<Arc<BudgetsSet>>,
    pub(crate) compactions: Compactions,
    /// Set once Raft is running. No lease timers exist before that.
    pub(crate) keeper: Arc<OnceLock<LeaseKeeper>>,
    pub(crate) tokens: Tokens,
}

impl Announcer {
    pub(crate) fn announce(&mut self, notice: Notice) {
        let outcomes = match notice {
            Notice::Applied(outcomes) => outcomes,
            Notice::Replaced(_) => {
                self.replies.replaced();
                self.refresh_members();
                self.refresh_alarms();
                self.refresh_floor();
                self.refresh_connections();
                self.refresh_budgets();
                return;
            }
        };
        let mut members_changed = false;
        for outcome in &outcomes {
            members_changed |= outcome.applied.members_changed;
            outcome.applied.auth.iter().for_each(|change| self.authentication_changed(change));
            match &outcome.applied.reply {
                Ok(Reply::Compact(compacted)) => self.compactions.add(*compacted),
                Ok(Reply::BudgetsSet) => self.refresh_budgets(),
                Ok(Reply::Copied) => self.refresh_floor(),
                _ => {}
            }
        }
        if outcomes.iter().any(|outcome| outcome.applied.alarms_changed) {
            self.refresh_alarms();
        }
        if members_changed {
            self.refresh_members();
        }
        if let Some(keeper) = self.keeper.get() {
            for outcome in &outcomes {
                keeper.applied(&outcome.applied.leases, Instant::now());
                // Applying a leader's first entry means all earlier commits are applied too.
                let first = matches!(outcome.content, Content::Blank);
                if first && outcome.id.node == self.identity.member.0 {
                    self.take_over(keeper, outcome.id.term);
                }
            }
        }
        if outcomes.iter().any(|outcome| outcome.applied.connections_changed) {
            self.refresh_connections();
        }
        self.replies.applied(outcomes);
    }

    fn authentication_changed(&self, change: &auth::Change) {
        self.tokens.applied(change, Instant::now());
        match change {
            auth::Change::Enabled => info!("enabled authentication"),
            auth::Change::Disabled => info!("disabled authentication"),
            auth::Change::TokenGiven { .. } | auth::Change::LoggedOut(_) => {}
        }
    }

    fn take_over(&self, keeper: &LeaseKeeper, term: u64) {
        match View::new(self.storage.snapshot()).and_then(|view| Ok(view.leases()?)) {
            Ok(leases) => keeper.take_over(term, leases, Instant::now()),
            // Without timers this leader expires no leases, which is safe but must be logged.
            Err(error) => error!(%error, "failed to read leases on becoming leader"),
        }
    }

    /// Publishes the migration state. Lease timers are paused while a source cluster owns the
    /// leases, and must restart before this cluster is published as their owner.
    fn refresh_connections(&self) {
        let now = match Connections::read(&self.storage.snapshot()) {
            Ok(now) => now,
            Err(error) => return error!(%error, "failed to read migration state"),
        };
        if now.standby.version != self.connections.borrow().standby.version
            && now.standby.stage().takes_writes()
            && let Some(keeper) = self.keeper.get()
            && let Some(term) = keeper.term()
        {
            self.take_over(keeper, term);
        }
        self.connections.send_replace(Arc::new(now));
    }

    fn refresh_budgets(&self) {
        match rate_limit::read(&self.storage.snapshot()) {
            Ok(budgets) => drop(self.budgets.send_replace(Arc::new(budgets))),
            Err(error) => error!(%error, "failed to read rate limits"),
        }
    }

    fn refresh_floor(&self) {
        match Head::read(&self.storage.snapshot()) {
            Ok(head) => self.compactions.replaced(head.floor),
            Err(error) => error!(%error, "failed to read compact revision"),
        }
    }

    fn refresh_alarms(&self) {
        match Alarms::read(&self.storage.snapshot()) {
            Ok(alarms) => drop(self.alarms.send_replace(Arc::new(alarms))),
            Err(error) => error!(%error, "failed to read alarms"),
        }
    }

    fn refresh_members(&self) {
        match Members::read(&self.storage.snapshot()) {
            Ok(members) => drop(self.members.send_replace(Arc::new(members))),
            Err(error) => error!(%error, "failed to read membership list"),
        }
        match region_policy::read(&self.storage.snapshot()) {
            Ok(account) => drop(self.account.send_replace(account.map(Arc::new))),
            Err(error) => error!(%error, "failed to read region policy"),
        }
    }
}
