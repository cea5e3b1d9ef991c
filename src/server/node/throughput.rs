//! Holding clients to the budgets of their tenants.
//!
//! Budgets are replicated, but what is spent is not: each member keeps a bucket for each tenant
//! (`bucket.rs`), and the members tell each other what they use, from which each works out its part
//! (`shares.rs`). A request waits before anything of it has happened, so all that the store
//! promises holds as it does for a slow client.

mod bucket;
mod exchange;
mod lanes;
mod limits;
mod shares;
mod tenant;
mod tenants;

use std::sync::{
    Arc, PoisonError, RwLock,
    atomic::{AtomicBool, Ordering},
};

use tokio::sync::watch;

pub use lanes::{Lane, Priced};
pub use tenant::{Charge, Method};

use self::{limits::Limits, tenants::Tenants};
use crate::{
    cluster::Members,
    node::{
        Credentials, Error, Freshness, Who,
        leader::formats::FormatKeeper,
        requests::{propose::Proposer, read::Reader},
    },
    raft::Raft,
    watch::WatchHub,
};
use base::{
    proto::{
        command::command::Operation,
        throughput::{BudgetsSet, ThroughputResponse, UsageAsked, UsageReply},
    },
    types::{Format, MemberId},
};

/// Prices requests and lets them wait. Clones share everything.
#[derive(Clone)]
pub struct Throughput(Arc<Shared>);

struct Shared {
    parts: Parts,
    ledger: Ledger,
    limits: Limits,
}

/// What this member's clients use. It holds nothing else, since the parts that need other members'
/// answers hold the way to it.
#[derive(Clone, Default)]
pub(crate) struct Ledger {
    /// `None` while nothing is priced, which the flag tells without a lock.
    tenants: Arc<RwLock<Option<Arc<Tenants>>>>,
    is_on: Arc<AtomicBool>,
}

/// A caller as it was known at one moment: a stream may outlast its token, and the budgets.
pub struct Payer {
    ledger: Ledger,
    user: String,
    certificate: Option<Arc<str>>,
}

pub(crate) struct Parts {
    pub(crate) own: MemberId,
    /// Of this member; empty if it has none.
    pub(crate) region: String,
    pub(crate) raft: Raft,
    pub(crate) proposer: Proposer,
    pub(crate) reader: Reader,
    pub(crate) hub: WatchHub,
    pub(crate) credentials: Credentials,
    pub(crate) formats: FormatKeeper,
    pub(crate) members: watch::Receiver<Arc<Members>>,
    pub(crate) budgets: watch::Receiver<Arc<BudgetsSet>>,
}

impl Ledger {
    fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    fn tenants(&self) -> Option<Arc<Tenants>> {
        self.is_on().then(|| self.tenants.read().unwrap_or_else(PoisonError::into_inner).clone())?
    }

    fn replace(&self, tenants: Option<Arc<Tenants>>) {
        self.is_on.store(tenants.is_some(), Ordering::Relaxed);
        *self.tenants.write().unwrap_or_else(PoisonError::into_inner) = tenants;
    }

    pub(crate) fn usage(&self, asked: UsageAsked) -> UsageReply {
        let tenants = self.tenants();
        let all = tenants.iter().flat_map(|tenants| tenants.all());
        UsageReply { tenants: all.map(|tenant| tenant.usage(asked.with_minutes)).collect() }
    }
}

impl Payer {
    /// `None` while nothing is priced, which costs one look.
    pub fn charge(&self, method: Method, key: Option<&[u8]>) -> Option<Charge> {
        let tenants = self.ledger.tenants()?;
        Some(Charge::free(tenants.of(&self.user, self.certificate.as_deref(), key), method))
    }
}

impl Throughput {
    /// The handle, and the work behind it.
    pub(crate) fn new(
        parts: Parts,
        ledger: Ledger,
    ) -> (Throughput, impl Future<Output = ()> + Send + 'static) {
        let handle = Throughput(Arc::new(Shared { parts, ledger, limits: Limits::default() }));
        let own = handle.clone();
        let work = async move {
            let Shared { parts, ledger, limits } = &*own.0;
            tokio::join!(exchange::run(parts, ledger), limits.keep(parts));
        };
        (handle, work)
    }

    /// Whether requests are priced at all. Costs one look.
    pub fn is_on(&self) -> bool {
        self.0.ledger.is_on()
    }

    /// Waits for as long as a request must. `flow` tells its connection from others. `None` while
    /// nothing is priced.
    ///
    /// # Errors
    /// Too many wait already, or it would exceed a limit. Nothing of it has happened.
    pub async fn admit(
        &self,
        (who, flow): (&Who, u64),
        method: Method,
        request: &impl Priced,
    ) -> Result<Option<Charge>, Error> {
        let Some(tenants) = self.0.ledger.tenants() else { return Ok(None) };
        let mut key = None;
        request.each_range(&mut |named, _| key = key.take().or_else(|| Some(named.clone())));
        let tenant = tenants.of(&self.user(who).await, who.common_name.as_deref(), key.as_deref());
        if !tenants.budgets.observe {
            self.0.limits.check(&self.0.parts.reader, request).await?;
        }
        let least = request.least();
        let passed = match lane(request) {
            Lane::Free => Some(Charge::free(tenant.clone(), method)),
            Lane::Vital => Charge::at_once(tenants.heartbeats(), method, least),
            Lane::Budget => None,
        };
        if passed.is_some() {
            return Ok(passed);
        }
        let waits = (!tenants.budgets.observe).then(|| (flow, request.encoded_len()));
        Charge::in_turn(tenant, method, least, waits).await.map(Some)
    }

    /// For what never waits.
    pub async fn payer(&self, who: &Who) -> Payer {
        let (user, certificate) = (self.user(who).await, who.common_name.clone());
        Payer { ledger: self.0.ledger.clone(), user, certificate }
    }

    /// A token that is not valid is refused where the request is carried out.
    async fn user(&self, who: &Who) -> String {
        self.0.parts.credentials.caller(who).await.unwrap_or_default().user
    }

    /// The budgets, and what all members have used.
    ///
    /// # Errors
    /// There is no quorum.
    pub async fn show(&self) -> Result<ThroughputResponse, Error> {
        let Shared { parts, ledger, limits } = &*self.0;
        parts.reader.reach(Freshness::Linearizable, None).await?;
        let in_force = Some(BudgetsSet::clone(&parts.budgets.borrow()));
        let (tenants, silent) = exchange::sums(parts, ledger).await;
        Ok(ThroughputResponse { header: None, in_force, tenants, silent, stored: limits.stored() })
    }

    /// # Errors
    /// They make no sense, have changed since that version, or a member does not know budgets.
    pub async fn set(&self, set: BudgetsSet) -> Result<(), Error> {
        let checked = set.budgets.as_ref().map_or(Ok(()), |budgets| budgets.check());
        checked.map_err(|invalid| Error::Refused(invalid.to_string()))?;
        let own = self.0.clone();
        // Raising the format rules out a downgrade, so it is not done without the budgets.
        super::uncancelled(async move {
            own.parts.formats.require(Format::BUDGETS).await.map_err(|_| {
                let why = "all members must be running, and of a release that has budgets";
                Error::Refused(why.into())
            })?;
            own.parts.proposer.command(Operation::BudgetsSet(Box::new(set))).await.map(drop)
        })
        .await
    }
}

/// In a release build always the request's own.
fn lane(request: &impl Priced) -> Lane {
    fail::fail_point!("one-lane", |_| Lane::Budget);
    request.lane()
}
