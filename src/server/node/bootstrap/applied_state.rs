//! In-memory copies of applied state, which the apply thread keeps up to date.

use std::sync::{Arc, OnceLock};

use crate::{
    alarm::Alarms,
    membership::Members,
    migration::Connections,
    mvcc::Head,
    node::{
        Options,
        auth::Tokens,
        bootstrap::apply_notifier::Announcer,
        compaction::{Compactions, hashes::Hashes},
        lease::lessor::LeaseKeeper,
        proposal::pending::Replies,
    },
    state_machine::{InForce, rate_limit, region_policy},
    storage::{self, Storage},
};
use base::{proto::throughput::BudgetsSet, region::Account, sync::watch};

/// The in-memory auth state: tokens and cached permissions.
pub(crate) struct Authority {
    pub(crate) tokens: Tokens,
    pub(crate) in_force: InForce,
}

impl Authority {
    pub(crate) fn new(options: &Options) -> Authority {
        let tokens = Tokens::new(options.credentials.token_ttl());
        Authority { tokens, in_force: InForce::default() }
    }
}

/// Subscriptions to the state that the apply thread publishes.
pub(crate) struct Told {
    pub(crate) members: watch::Receiver<Arc<Members>>,
    pub(crate) account: watch::Receiver<Option<Arc<Account>>>,
    pub(crate) alarms: watch::Receiver<Arc<Alarms>>,
    pub(crate) connections: watch::Receiver<Arc<Connections>>,
    pub(crate) budgets: watch::Receiver<Arc<BudgetsSet>>,
    pub(crate) compactions: Compactions,
    pub(crate) hashes: Hashes,
    pub(crate) authority: Authority,
}

impl Told {
    /// Loads the current state from the store, and returns it with the notifier that updates it.
    pub(crate) fn new(
        options: &Options,
        storage: &Storage,
        replies: &Replies,
        keeper: &Arc<OnceLock<LeaseKeeper>>,
    ) -> Result<(Told, Announcer), storage::Error> {
        let snapshot = storage.snapshot();
        let (members, members_now) = watch::channel(Arc::new(Members::read(&snapshot)?));
        let account = region_policy::read(&snapshot)?.map(Arc::new);
        let (account, account_now) = watch::channel(account);
        let (alarms, alarms_now) = watch::channel(Arc::new(Alarms::read(&snapshot)?));
        let (connections, connections_now) =
            watch::channel(Arc::new(Connections::read(&snapshot)?));
        let (budgets, budgets_now) = watch::channel(Arc::new(rate_limit::read(&snapshot)?));
        let compactions = Compactions::new(Head::read(&snapshot)?.floor, options.settings);
        let hashes = Hashes::new(storage.clone(), compactions.clone());
        let authority = Authority::new(options);
        let announcer = Announcer {
            identity: options.identity,
            storage: storage.clone(),
            replies: replies.clone(),
            members,
            account,
            alarms,
            connections,
            budgets,
            compactions: compactions.clone(),
            keeper: keeper.clone(),
            tokens: authority.tokens.clone(),
        };
        let told = Told {
            members: members_now,
            account: account_now,
            alarms: alarms_now,
            connections: connections_now,
            budgets: budgets_now,
            compactions,
            hashes,
            authority,
        };
        Ok((told, announcer))
    }
}
