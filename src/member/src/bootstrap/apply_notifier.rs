//! Publishes the results of the applier to the rest of the member, in log order.

use std::sync::{Arc, OnceLock};

use tokio::time::Instant;
use tracing::{error, info};

use orrery_concurrency::watch;
use orrery_proto::throughput::BudgetsSet;
use orrery_raft::{ApplyEvent, EntryType};
use orrery_region_policy::RegionPolicy;
use orrery_requests::{
    auth::Tokens, compaction::Compactions, lease::lessor::Lessor,
    proposal::pending::PendingProposals,
};
use orrery_state_machine::{
    AuthCache, Compaction, Reply, RulesVersion, View, rate_limit, region_policy,
};
use orrery_storage::Storage;
use orrery_tables::{
    alarm::Alarms,
    auth,
    membership::Members,
    migration::Connections,
    mvcc::{self, Head},
};
use orrery_types::Identity;
use orrery_watch_hub::WatchHub;

/// The in-memory auth state: tokens and cached permissions.
#[derive(Clone)]
pub(crate) struct AuthState {
    pub(crate) tokens: Tokens,
    pub(crate) cache: AuthCache,
    /// Notified when users or roles have changed.
    pub(crate) changes: watch::Sender<()>,
}

/// Notifies the member's components of applied entries and installed snapshots.
pub(crate) struct ApplyNotifier {
    pub(crate) identity: Identity,
    pub(crate) storage: Storage,
    pub(crate) pending: PendingProposals,
    pub(crate) members: watch::Sender<Arc<Members>>,
    pub(crate) policy: watch::Sender<Option<Arc<RegionPolicy>>>,
    pub(crate) alarms: watch::Sender<Arc<Alarms>>,
    pub(crate) migrations: watch::Sender<Arc<Connections>>,
    pub(crate) budgets: watch::Sender<Arc<BudgetsSet>>,
    pub(crate) compactions: Compactions,
    pub(crate) hub: WatchHub,
    /// Set once Raft is running. No lease timers exist before that.
    pub(crate) lessor: Arc<OnceLock<Lessor>>,
    pub(crate) auth: AuthState,
    pub(crate) rules_version: RulesVersion,
}

impl ApplyNotifier {
    pub(crate) fn notify(&mut self, event: ApplyEvent) {
        if self.auth.cache.has_changed(&mut self.rules_version) {
            self.auth.changes.send_replace(());
        }
        let outcomes = match event {
            ApplyEvent::Applied(outcomes) => outcomes,
            ApplyEvent::SnapshotInstalled(_) => {
                self.pending.on_snapshot();
                self.refresh_members();
                self.refresh_alarms();
                self.refresh_compact_rev();
                self.refresh_migrations();
                self.refresh_budgets();
                return;
            }
        };
        let mut members_changed = false;
        for outcome in &outcomes {
            members_changed |= outcome.applied.members_changed;
            outcome.applied.auth.iter().for_each(|change| self.on_auth_change(change));
            match &outcome.applied.reply {
                // A forced recovery compacts in order to cancel all watchers.
                Ok(Reply::Compact(compacted)) if outcome.applied.members_changed => {
                    self.compactions.add(*compacted)
                }
                Ok(Reply::Compact(compacted)) => self.on_compaction(*compacted),
                Ok(Reply::BudgetsSet) => self.refresh_budgets(),
                Ok(Reply::Copied) => self.refresh_compact_rev(),
                _ => {}
            }
        }
        if outcomes.iter().any(|outcome| outcome.applied.alarms_changed) {
            self.refresh_alarms();
        }
        if members_changed {
            self.refresh_members();
        }
        if let Some(lessor) = self.lessor.get() {
            for outcome in &outcomes {
                lessor.on_apply(&outcome.applied.leases, Instant::now());
                // Applying a leader's first entry means all earlier commits are applied too.
                let first = matches!(outcome.kind, EntryType::Blank);
                if first && outcome.id.node == self.identity.member.0 {
                    self.promote_lessor(lessor, outcome.id.term);
                }
            }
        }
        if outcomes.iter().any(|outcome| outcome.applied.connections_changed) {
            self.refresh_migrations();
        }
        self.pending.on_applied(outcomes);
    }

    /// Schedules the removal, but first opens a view for the watchers that still need the history.
    fn on_compaction(&self, compacted: Compaction) {
        // A standby may lack the revisions that its source has compacted.
        let is_complete = self.migrations.borrow().standby.stage().accepts_writes();
        if let Some(retained) = self.hub.retained_history().filter(|_| is_complete) {
            match mvcc::View::new(self.storage.snapshot()) {
                Ok(view) => retained.push(view.with_compact_rev(compacted.from)),
                Err(error) => error!(%error, "failed to retain history for redirected watches"),
            }
        }
        self.compactions.add(compacted);
    }

    fn on_auth_change(&self, change: &auth::Change) {
        self.auth.tokens.apply(change, Instant::now());
        match change {
            auth::Change::Enabled => info!("enabled authentication"),
            auth::Change::Disabled => info!("disabled authentication"),
            auth::Change::TokenIssued { .. } | auth::Change::TokensRevoked(_) => {}
        }
    }

    fn promote_lessor(&self, lessor: &Lessor, term: u64) {
        match View::new(self.storage.snapshot()).and_then(|view| Ok(view.leases()?)) {
            Ok(leases) => lessor.promote(term, leases, Instant::now()),
            // Without timers this leader expires no leases, which is safe but must be logged.
            Err(error) => error!(%error, "failed to read leases on becoming leader"),
        }
    }

    /// Publishes the migration state. Lease timers are paused while a source cluster owns the
    /// leases, and must restart before this cluster is published as their owner.
    fn refresh_migrations(&self) {
        let state = match Connections::read(&self.storage.snapshot()) {
            Ok(state) => state,
            Err(error) => return error!(%error, "failed to read migration state"),
        };
        if state.standby.version != self.migrations.borrow().standby.version
            && state.standby.stage().accepts_writes()
            && let Some(lessor) = self.lessor.get()
            && let Some(term) = lessor.term()
        {
            self.promote_lessor(lessor, term);
        }
        self.migrations.send_replace(Arc::new(state));
    }

    fn refresh_budgets(&self) {
        match rate_limit::read(&self.storage.snapshot()) {
            Ok(budgets) => drop(self.budgets.send_replace(Arc::new(budgets))),
            Err(error) => error!(%error, "failed to read rate limits"),
        }
    }

    fn refresh_compact_rev(&self) {
        match Head::read(&self.storage.snapshot()) {
            Ok(head) => self.compactions.reset(head.compact_rev),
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
            Ok(policy) => drop(self.policy.send_replace(policy.map(Arc::new))),
            Err(error) => error!(%error, "failed to read region policy"),
        }
    }
}
