//! In-memory copies of applied state, which the applier keeps up to date.

use std::sync::{Arc, OnceLock};

use crate::{
    Options,
    bootstrap::apply_notifier::{ApplyNotifier, AuthState},
};
use orrery_concurrency::watch;
use orrery_proto::throughput::BudgetsSet;
use orrery_region_policy::RegionPolicy;
use orrery_requests::{
    auth::Tokens,
    compaction::{Compactions, hashes::Hashes},
    lease::lessor::Lessor,
    proposal::pending::PendingProposals,
};
use orrery_state_machine::{AuthCache, rate_limit, region_policy};
use orrery_storage::Storage;
use orrery_tables::{alarm::Alarms, membership::Members, migration::Connections, mvcc::Head};
use orrery_watch_hub::WatchHub;

impl AuthState {
    pub(crate) fn new(options: &Options) -> AuthState {
        let tokens = Tokens::new(options.credentials.token_ttl());
        AuthState { tokens, cache: AuthCache::default(), changes: watch::Sender::default() }
    }
}

/// Subscriptions to the state that the applier publishes.
pub(crate) struct AppliedState {
    pub(crate) members: watch::Receiver<Arc<Members>>,
    pub(crate) policy: watch::Receiver<Option<Arc<RegionPolicy>>>,
    pub(crate) alarms: watch::Receiver<Arc<Alarms>>,
    pub(crate) migrations: watch::Receiver<Arc<Connections>>,
    pub(crate) budgets: watch::Receiver<Arc<BudgetsSet>>,
    pub(crate) compactions: Compactions,
    pub(crate) hashes: Hashes,
    pub(crate) auth: AuthState,
}

impl AppliedState {
    /// Loads the current state from the store, and returns it with the notifier that updates it.
    pub(crate) fn new(
        options: &Options,
        storage: &Storage,
        hub: &WatchHub,
        pending: &PendingProposals,
        lessor: &Arc<OnceLock<Lessor>>,
    ) -> Result<(AppliedState, ApplyNotifier), orrery_storage::Error> {
        let snapshot = storage.snapshot();
        let (members, members_rx) = watch::channel(Arc::new(Members::read(&snapshot)?));
        let policy = region_policy::read(&snapshot)?.map(Arc::new);
        let (policy, policy_rx) = watch::channel(policy);
        let (alarms, alarms_rx) = watch::channel(Arc::new(Alarms::read(&snapshot)?));
        let (migrations, migrations_rx) = watch::channel(Arc::new(Connections::read(&snapshot)?));
        let (budgets, budgets_rx) = watch::channel(Arc::new(rate_limit::read(&snapshot)?));
        let compactions = Compactions::new(Head::read(&snapshot)?.compact_rev, options.settings);
        let hashes = Hashes::new(storage.clone(), compactions.clone());
        let auth = AuthState::new(options);
        let notifier = ApplyNotifier {
            identity: options.identity,
            storage: storage.clone(),
            pending: pending.clone(),
            members,
            policy,
            alarms,
            migrations,
            budgets,
            compactions: compactions.clone(),
            hub: hub.clone(),
            lessor: lessor.clone(),
            auth: auth.clone(),
            rules_version: Default::default(),
        };
        let state = AppliedState {
            members: members_rx,
            policy: policy_rx,
            alarms: alarms_rx,
            migrations: migrations_rx,
            budgets: budgets_rx,
            compactions,
            hashes,
            auth,
        };
        Ok((state, notifier))
    }
}
