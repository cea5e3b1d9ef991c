//! Holding clients to the budgets of their tenants.
//!
//! Budgets are replicated, but what is spent is not: each member keeps a bucket for each tenant
//! (`bucket.rs`), and the members tell each other what they use, from which each works out its part
//! (`shares.rs`). A request waits before anything of it has happened, so all that the store
//! promises holds as it does for a slow client.

mod allowances;
mod attribution;
mod charge;
mod estimate;
mod prefix_quota;
mod priority;
mod shares;
mod tenant;
mod tenants;
mod token_bucket;
mod usage_sync;
mod watches;

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::sync::{
    Arc, PoisonError, RwLock,
    atomic::{AtomicBool, Ordering},
};

pub use charge::Charge;
pub use estimate::{Method, Priced};
pub use priority::Lane;

use self::{
    charge::Demand,
    tenants::{Payers, Tenants},
};
use crate::{
    membership::Members,
    node::{
        Error, Freshness, Who, proposal::Proposer, read::Reader,
        version::format_upgrade::FormatKeeper,
    },
    raft::Raft,
    state_machine::rate_limit,
};
use base::{
    proto::{
        command::command::Operation,
        etcdserverpb::RangeRequest,
        throughput::{BudgetsSet, ThroughputResponse, UsageAsked, UsageReply},
    },
    sync::watch,
    types::{Format, MemberId},
};

/// Prices requests and lets them wait. Clones share everything.
#[derive(Clone)]
pub struct Throughput(Arc<Shared>);

struct Shared {
    parts: Parts,
    ledger: Ledger,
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
#[derive(Clone)]
pub struct Payer {
    ledger: Ledger,
    user: String,
    certificate: Option<Arc<str>>,
    /// A hash of its address.
    connection: u64,
}

pub(crate) struct Parts {
    pub(crate) own: MemberId,
    /// Of this member; empty if it has none.
    pub(crate) region: String,
    pub(crate) raft: Raft,
    pub(crate) proposer: Proposer,
    pub(crate) reader: Reader,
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
    /// `None` while nothing is priced.
    fn payers(&self) -> Option<Payers> {
        Some(self.ledger.tenants()?.payers(&self.user, self.certificate.as_deref()))
    }
}

impl Throughput {
    /// The handle, and the work behind it.
    pub(crate) fn new(
        parts: Parts,
        ledger: Ledger,
    ) -> (Throughput, impl Future<Output = ()> + Send + 'static) {
        let handle = Throughput(Arc::new(Shared { parts, ledger }));
        let own = handle.clone();
        let work = async move {
            tokio::join!(usage_sync::run(&own.0.parts, &own.0.ledger), own.upgrade_limits());
        };
        (handle, work)
    }

    /// Whether requests are priced at all. Costs one look.
    pub fn is_on(&self) -> bool {
        self.0.ledger.is_on()
    }

    /// The payer for an authenticated caller.
    pub(in crate::node) fn payer(&self, who: &Who, user: &str) -> Payer {
        let (user, certificate) = (user.to_owned(), who.certificate.clone());
        Payer { ledger: self.0.ledger.clone(), user, certificate, connection: hash(who.address) }
    }

    /// Waits for as long as an authorised request must. `None` while nothing is priced.
    ///
    /// # Errors
    /// Too many wait already. Nothing of the request has happened.
    pub(in crate::node) async fn acquire<R: Priced>(
        &self,
        payer: &Payer,
        request: &R,
    ) -> Result<Option<Charge>, Error> {
        let Some(payers) = payer.payers() else { return Ok(None) };
        let (mut lane, estimate) = (lane(request), request.estimate());
        if matches!(lane, Lane::NodeLease | Lane::Heartbeat)
            && let Some(key) = estimate.first().and_then(|it| Some(it.keys.as_ref()?.start()))
        {
            let tenant = payers.tenant(payers.of_key(key));
            if !tenant.bucket.is_open() && self.is_large(key).await? {
                lane = Lane::Ordinary;
            } else if lane == Lane::NodeLease
                && !tenant.allowances.is_first_renewal(hash((key, R::METHOD as u8)))
            {
                lane = Lane::Heartbeat;
            }
        }
        let queued_as = (payer.connection, request.encoded_len());
        let demand =
            Demand { method: R::METHOD, lane, estimate, floor: request.floor(), queued_as };
        Charge::acquire(payers, demand).await.map(Some)
    }

    /// Whether a key holds too much for a heartbeat. Finding that out afterwards would close the
    /// lane to the real ones.
    async fn is_large(&self, key: &bytes::Bytes) -> Result<bool, Error> {
        let view = self.0.parts.reader.view(Freshness::Any).await?;
        let found = view.keys().range(&RangeRequest { key: key.clone(), ..Default::default() })?;
        Ok(found.kvs.iter().any(|kv| kv.value.len() > priority::SMALL_BYTES))
    }

    /// The budgets, and what all members have used.
    ///
    /// # Errors
    /// This member does not become so fresh.
    pub async fn show(&self, freshness: Freshness) -> Result<ThroughputResponse, Error> {
        let Shared { parts, ledger } = &*self.0;
        let view = parts.reader.view(freshness).await?;
        let in_force = rate_limit::read(view.keys().snapshot())?;
        let stored = prefix_quota::stored(&view, &in_force)?;
        drop(view);
        let (tenants, silent) = usage_sync::sums(parts, ledger).await;
        Ok(ThroughputResponse { header: None, in_force: Some(in_force), tenants, silent, stored })
    }

    /// # Errors
    /// They make no sense, have changed since that version, or a member does not know budgets.
    pub async fn set(&self, mut set: BudgetsSet) -> Result<(), Error> {
        let checked = set.budgets.as_ref().map_or(Ok(()), |budgets| budgets.check());
        checked.map_err(|invalid| Error::Refused(invalid.to_string()))?;
        let own = self.clone();
        // Raising the format rules out a downgrade, so it is not done without the budgets.
        super::uncancelled(async move {
            let Parts { formats, proposer, .. } = &own.0.parts;
            set.counted = None;
            if !set.limits().is_empty() && formats.require(Format::LIMITS).await.is_ok() {
                set.counted = Some(own.count(set.limits().to_vec()).await?);
            }
            formats.require(Format::BUDGETS).await.map_err(|_| {
                let why = "all members must be running, and of a release that has budgets";
                Error::Refused(why.into())
            })?;
            proposer.command(Operation::BudgetsSet(Box::new(set))).await.map(drop)
        })
        .await
    }
}

/// In a release build always the request's own.
fn lane(request: &impl Priced) -> Lane {
    fail::fail_point!("one-lane", !matches!(request.lane(), Lane::Lease | Lane::Stream), |_| {
        Lane::Ordinary
    });
    request.lane()
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}
