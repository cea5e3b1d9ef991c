//! Per-tenant rate limiting.
//!
//! The rate limits are replicated, but usage is not. Each member keeps a token bucket per tenant
//! (`token_bucket.rs`), exchanges usage with its peers, and derives its share of each budget from
//! that (`shares.rs`). A throttled request waits before it has any effect, so the store's
//! guarantees hold just as they do for a slow client.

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
pub use estimate::{Method, RequestCost};
pub use priority::Priority;

use self::{
    charge::Demand,
    tenants::{Payers, Tenants},
};
use crate::{
    Error, Freshness, PresentedCredentials, proposal::Proposer, read::Reader,
    version::format_upgrade::FormatUpgrader,
};
use orrery_concurrency::watch;
use orrery_proto::{
    Format,
    command::command::Operation,
    etcdserverpb::RangeRequest,
    throughput::{BudgetsSet, ThroughputResponse, UsageReply, UsageRequest},
};
use orrery_raft::Raft;
use orrery_state_machine::rate_limit;
use orrery_tables::membership::Members;
use orrery_types::MemberId;

/// Computes the cost of requests and throttles them. Cheap to clone.
#[derive(Clone)]
pub struct RateLimiter(Arc<Inner>);

struct Inner {
    deps: RateLimiterDeps,
    usage: LocalUsage,
}

/// Per-tenant usage at this member. Separate from [`RateLimiter`] to avoid a cycle: the peer
/// request handler needs the usage, and the limiter's dependencies hold that handler.
#[derive(Clone, Default)]
pub struct LocalUsage {
    /// `None` while rate limiting is disabled, which `enabled` reports without locking.
    tenants: Arc<RwLock<Option<Arc<Tenants>>>>,
    enabled: Arc<AtomicBool>,
}

/// A caller's identity, captured at admission. A stream may outlive its token and the current rate
/// limit configuration.
#[derive(Clone)]
pub struct Payer {
    usage: LocalUsage,
    user: String,
    certificate: Option<Arc<str>>,
    /// Hash of the client address.
    connection: u64,
}

pub struct RateLimiterDeps {
    pub local_id: MemberId,
    /// This member's region, or empty.
    pub region: String,
    pub raft: Raft,
    pub proposer: Proposer,
    pub reader: Reader,
    pub formats: FormatUpgrader,
    pub members: watch::Receiver<Arc<Members>>,
    pub budgets: watch::Receiver<Arc<BudgetsSet>>,
}

impl LocalUsage {
    fn is_enabled(&self) -> bool {
        self.enabled.load(Ordering::Relaxed)
    }

    fn tenants(&self) -> Option<Arc<Tenants>> {
        self.is_enabled()
            .then(|| self.tenants.read().unwrap_or_else(PoisonError::into_inner).clone())?
    }

    fn replace(&self, tenants: Option<Arc<Tenants>>) {
        self.enabled.store(tenants.is_some(), Ordering::Relaxed);
        *self.tenants.write().unwrap_or_else(PoisonError::into_inner) = tenants;
    }

    pub fn report(&self, req: UsageRequest) -> UsageReply {
        let tenants = self.tenants();
        let all = tenants.iter().flat_map(|tenants| tenants.all());
        UsageReply { tenants: all.map(|tenant| tenant.usage(req.with_minutes)).collect() }
    }
}

impl Payer {
    /// Resolves the caller's tenants. Returns `None` if rate limiting is disabled.
    fn payers(&self) -> Option<Payers> {
        Some(self.usage.tenants()?.payers(&self.user, self.certificate.as_deref()))
    }
}

impl RateLimiter {
    /// Returns the handle and its background task.
    pub fn new(
        deps: RateLimiterDeps,
        usage: LocalUsage,
    ) -> (RateLimiter, impl Future<Output = ()> + Send + 'static) {
        let handle = RateLimiter(Arc::new(Inner { deps, usage }));
        let this = handle.clone();
        let task = async move {
            tokio::join!(usage_sync::run(&this.0.deps, &this.0.usage), this.upgrade_quotas());
        };
        (handle, task)
    }

    /// Returns whether rate limiting is enabled. Costs one atomic load.
    pub fn is_enabled(&self) -> bool {
        self.0.usage.is_enabled()
    }

    /// Returns the payer for an authenticated caller.
    pub fn payer(&self, creds: &PresentedCredentials, user: &str) -> Payer {
        let user = user.to_owned();
        let certificate = creds.certificate.clone();
        Payer { usage: self.0.usage.clone(), user, certificate, connection: hash(creds.address) }
    }

    /// Waits until the rate limits admit an authorized request. Returns `None` if they are
    /// disabled.
    ///
    /// # Errors
    /// Fails if the wait queue is full. The request has had no effect.
    pub async fn acquire<R: RequestCost>(
        &self,
        payer: &Payer,
        request: &R,
    ) -> Result<Option<Charge>, Error> {
        let Some(payers) = payer.payers() else { return Ok(None) };
        let mut priority = priority(request);
        let estimate = request.estimate();
        if matches!(priority, Priority::NodeLease | Priority::Heartbeat)
            && let Some(key) = estimate.first().and_then(|item| Some(item.keys.as_ref()?.start()))
        {
            let tenant = payers.tenant(payers.for_key(key));
            if !tenant.bucket.is_ready() && self.is_large(key).await? {
                priority = Priority::Normal;
            } else if priority == Priority::NodeLease
                && !tenant.allowances.is_first_renewal(hash((key, R::METHOD as u8)))
            {
                priority = Priority::Heartbeat;
            }
        }
        let flow = (payer.connection, request.encoded_len());
        let demand =
            Demand { method: R::METHOD, priority, estimate, min_cost: request.min_cost(), flow };
        Charge::acquire(payers, demand).await.map(Some)
    }

    /// Returns whether the value of `key` is too large for a heartbeat. Charging for it afterwards
    /// would exhaust the allowance and delay real heartbeats.
    async fn is_large(&self, key: &bytes::Bytes) -> Result<bool, Error> {
        let view = self.0.deps.reader.view(Freshness::Any).await?;
        let resp = view.keys().range(&RangeRequest { key: key.clone(), ..Default::default() })?;
        Ok(resp.kvs.iter().any(|kv| kv.value.len() > priority::SMALL_BYTES))
    }

    /// Returns the rate limits and the cluster-wide usage.
    ///
    /// # Errors
    /// Fails if this member cannot satisfy `freshness`.
    pub async fn show(&self, freshness: Freshness) -> Result<ThroughputResponse, Error> {
        let Inner { deps, usage } = &*self.0;
        let view = deps.reader.view(freshness).await?;
        let active = rate_limit::read(view.keys().snapshot())?;
        let stored = prefix_quota::quota_usage(&view, &active)?;
        drop(view);
        let (tenants, silent) = usage_sync::cluster_usage(deps, usage).await;
        Ok(ThroughputResponse {
            header: None,
            in_force: Some(active),
            tenants,
            silent,
            stored,
            new_format: 0,
        })
    }

    /// Replaces the rate limits and prefix quotas. Returns the format that this has activated.
    ///
    /// # Errors
    /// Fails if they are invalid, were changed since `set`'s version, or a member lacks support.
    pub async fn set(&self, mut set: BudgetsSet) -> Result<Option<Format>, Error> {
        let checked = set.budgets.as_ref().map_or(Ok(()), |budgets| budgets.check());
        checked.map_err(|invalid| Error::Refused(invalid.to_string()))?;
        let this = self.clone();
        // A format upgrade prevents downgrades, so cancellation must not leave it as the only
        // effect.
        crate::uncancelled(async move {
            let RateLimiterDeps { formats, proposer, reader, .. } = &this.0.deps;
            // Apply checks this too, but only after the format was activated.
            let view = reader.view(Freshness::Linearizable).await?;
            if rate_limit::read(view.keys().snapshot())?.version != set.version {
                return Err(orrery_state_machine::Rejection::RateLimitsChanged.into());
            }
            drop(view);
            let inactive = [Format::QUOTAS, Format::RATE_LIMITS].map(|it| formats.inactive(it));
            set.counted = None;
            if !set.limits().is_empty() && formats.require(Format::QUOTAS).await.is_ok() {
                set.counted = Some(this.count_usage(set.limits().to_vec()).await?);
            }
            formats.require(Format::RATE_LIMITS).await.map_err(|_| {
                let reason = "all members must be running a release that supports rate limits";
                Error::Refused(reason.into())
            })?;
            proposer.command(Operation::BudgetsSet(Box::new(set))).await?;
            Ok(inactive.into_iter().flatten().find(|it| formats.inactive(*it).is_none()))
        })
        .await
    }
}

/// Returns the request's priority. A failpoint can override it in test builds.
fn priority(request: &impl RequestCost) -> Priority {
    fail::fail_point!(
        "one-lane",
        !matches!(request.priority(), Priority::Lease | Priority::Stream),
        |_| { Priority::Normal }
    );
    request.priority()
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}
