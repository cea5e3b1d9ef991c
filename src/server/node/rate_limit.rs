//! Per-tenant rate limiting.
//!
//! The rate limits are replicated, but usage is not. Each member keeps a token bucket per tenant
//! (`bucket.rs`), exchanges usage with its peers, and derives its share of each budget from that
//! (`shares.rs`). A throttled request waits before it has any effect, so the store's guarantees
//! hold just as they do for a slow client.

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

/// Computes the cost of requests and throttles them. Cheap to clone.
#[derive(Clone)]
pub struct Throughput(Arc<Shared>);

struct Shared {
    parts: Parts,
    ledger: Ledger,
}

/// Per-tenant usage at this member. Separate from [`RateLimiter`] to avoid a cycle: the peer
/// request handler needs the usage, and the limiter's dependencies hold that handler.
#[derive(Clone, Default)]
pub(crate) struct Ledger {
    /// `None` while rate limiting is disabled, which `enabled` reports without locking.
    tenants: Arc<RwLock<Option<Arc<Tenants>>>>,
    is_on: Arc<AtomicBool>,
}

/// A caller's identity, captured at admission. A stream may outlive its token and the current rate
/// limit configuration.
#[derive(Clone)]
pub struct Payer {
    ledger: Ledger,
    user: String,
    certificate: Option<Arc<str>>,
    /// Hash of the client address.
    connection: u64,
}

pub(crate) struct Parts {
    pub(crate) own: MemberId,
    /// This member's region, or empty.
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
    /// Resolves the caller's tenants. Returns `None` if rate limiting is disabled.
    fn payers(&self) -> Option<Payers> {
        Some(self.ledger.tenants()?.payers(&self.user, self.certificate.as_deref()))
    }
}

impl Throughput {
    /// Returns the handle and its background task.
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

    /// Returns whether rate limiting is enabled. Costs one atomic load.
    pub fn is_on(&self) -> bool {
        self.0.ledger.is_on()
    }

    /// Returns the payer for an authenticated caller.
    pub(in crate::node) fn payer(&self, who: &Who, user: &str) -> Payer {
        let (user, certificate) = (user.to_owned(), who.certificate.clone());
        Payer { ledger: self.0.ledger.clone(), user, certificate, connection: hash(who.address) }
    }

    /// Waits until the rate limits admit an authorized request. Returns `None` if they are
    /// disabled.
    ///
    /// # Errors
    /// Fails if the wait queue is full. The request has had no effect.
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

    /// Returns whether the value of `key` is too large for a heartbeat. Charging for it afterwards
    /// would exhaust the allowance and delay real heartbeats.
    async fn is_large(&self, key: &bytes::Bytes) -> Result<bool, Error> {
        let view = self.0.parts.reader.view(Freshness::Any).await?;
        let found = view.keys().range(&RangeRequest { key: key.clone(), ..Default::default() })?;
        Ok(found.kvs.iter().any(|kv| kv.value.len() > priority::SMALL_BYTES))
    }

    /// Returns the rate limits and the cluster-wide usage.
    ///
    /// # Errors
    /// Fails if this member cannot satisfy `freshness`.
    pub async fn show(&self, freshness: Freshness) -> Result<ThroughputResponse, Error> {
        let Shared { parts, ledger } = &*self.0;
        let view = parts.reader.view(freshness).await?;
        let in_force = rate_limit::read(view.keys().snapshot())?;
        let stored = prefix_quota::stored(&view, &in_force)?;
        drop(view);
        let (tenants, silent) = usage_sync::sums(parts, ledger).await;
        Ok(ThroughputResponse { header: None, in_force: Some(in_force), tenants, silent, stored })
    }

    /// Replaces the rate limits and prefix quotas.
    ///
    /// # Errors
    /// Fails if they are invalid, were changed since `set`'s version, or a member lacks support.
    pub async fn set(&self, mut set: BudgetsSet) -> Result<(), Error> {
        let checked = set.budgets.as_ref().map_or(Ok(()), |budgets| budgets.check());
        checked.map_err(|invalid| Error::Refused(invalid.to_string()))?;
        let own = self.clone();
        // A format upgrade prevents downgrades, so cancellation must not leave it as the only
        // effect.
        super::uncancelled(async move {
            let Parts { formats, proposer, .. } = &own.0.parts;
            set.counted = None;
            if !set.limits().is_empty() && formats.require(Format::LIMITS).await.is_ok() {
                set.counted = Some(own.count(set.limits().to_vec()).await?);
            }
            formats.require(Format::BUDGETS).await.map_err(|_| {
                let why = "all members must be running a release that supports rate limits";
                Error::Refused(why.into())
            })?;
            proposer.command(Operation::BudgetsSet(Box::new(set))).await.map(drop)
        })
        .await
    }
}

/// Returns the request's priority. A failpoint can override it in test builds.
fn lane(request: &impl Priced) -> Lane {
    fail::fail_point!("one-lane", !matches!(request.lane(), Lane::Lease | Lane::Stream), |_| {
        Lane::Ordinary
    });
    request.lane()
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}
