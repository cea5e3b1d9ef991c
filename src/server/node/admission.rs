//! Admission control. Every client request takes these steps, whatever its protocol:
//!
//! 1. **Authenticate** the caller.
//! 2. **Authorize** the request. A denied request reaches no later step and never enters the log,
//!    so it reveals nothing about keys, quotas or rate limits, and consumes none of them.
//! 3. **Check quotas**: the storage quota and prefix quotas.
//! 4. **Apply rate limits** of the tenants whose keys the request touches.
//!
//! Membership, auth and maintenance requests have no quota or cost and stop after step 2.
//! Permissions and quotas can change while a request is in flight, so the state machine rechecks a
//! command when it is applied, and a read is rechecked against the view that serves it.
//!
//! Services cannot call the checks of [`Authenticator`] directly, or propose without a [`Permit`].

mod requests;

pub use requests::Admissible;

use crate::{
    node::{
        Caller, Charge, Credentials, Error, Freshness, Passage, Payer, Reader, Space, Standing,
        Throughput, Who,
    },
    state_machine::{Denied, Judge, Rejection, View},
};
use base::{proto::etcdserverpb::WatchCreateRequest, telemetry::METERS, types::KeyRange};

/// Runs the admission steps. Cheap to clone.
#[derive(Clone)]
pub struct Admission {
    credentials: Credentials,
    reader: Reader,
    space: Space,
    passage: Passage,
    throughput: Throughput,
}

/// Proof that a request has been admitted.
pub struct Permit {
    caller: Caller,
    /// `None` if no rate limit applies.
    pub charge: Option<Box<Charge>>,
}

impl Permit {
    /// Returns the user on whose behalf the command is proposed.
    pub fn caller(&self) -> &Caller {
        &self.caller
    }
}

impl Admission {
    pub(super) fn new(
        credentials: &Credentials,
        reader: &Reader,
        space: &Space,
        passage: &Passage,
        throughput: &Throughput,
    ) -> Admission {
        Admission {
            credentials: credentials.clone(),
            reader: reader.clone(),
            space: space.clone(),
            passage: passage.clone(),
            throughput: throughput.clone(),
        }
    }

    /// Returns whether rate limiting is enabled, in which case admission may block.
    pub fn has_budgets(&self) -> bool {
        self.throughput.is_on()
    }

    /// Runs all 4 steps for a validated key or lease request.
    ///
    /// # Errors
    /// Fails with the first step's rejection. The request has then had no effect.
    pub async fn admit(&self, who: &Who, request: &impl Admissible) -> Result<Permit, Error> {
        if let Some(permit) = self.admit_unpriced_read(request) {
            return Ok(permit);
        }
        let bytes = request.space();
        let caller = self.admit_to_store(who, request, bytes).await?;
        self.space.check_alarm(bytes).await?;
        match self.has_budgets() {
            // Boxed to keep the future small when rate limiting is off.
            true => Box::pin(self.admit_to_tenants(who, caller, request)).await,
            false => Ok(Permit { caller, charge: None }),
        }
    }

    /// Fast path for reads while rate limiting is off. Steps 3 and 4 do not apply, so the
    /// permission check in the read's view is early enough.
    pub fn admit_unpriced_read(&self, request: &impl Admissible) -> Option<Permit> {
        (request.checked_in_view().is_some() && !self.has_budgets())
            .then(|| Permit { caller: Caller::default(), charge: None })
    }

    /// Checks the quota for an invalid request. etcd checks the quota before validating, and so
    /// reports a full store instead of the validation error. Orrery does so only for authorized
    /// callers.
    ///
    /// # Errors
    /// Fails if the request exceeds the storage quota.
    pub async fn check_invalid(&self, who: &Who, request: &impl Admissible) -> Result<(), Error> {
        let bytes = request.space();
        if bytes == 0 {
            return Ok(());
        }
        match self.admit_to_store(who, request, bytes).await {
            Err(full @ Error::Rejected(Rejection::NoSpace)) => Err(full),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    async fn admit_to_store(
        &self,
        who: &Who,
        request: &impl Admissible,
        bytes: u64,
    ) -> Result<Caller, Error> {
        let freshness = request.checked_in_view().unwrap_or(Freshness::Linearizable);
        let caller = self.authorise(who, freshness, |judge| request.authorise(judge)).await?;
        self.space.admit(bytes).await?;
        Ok(caller)
    }

    async fn admit_to_tenants(
        &self,
        who: &Who,
        caller: Caller,
        request: &impl Admissible,
    ) -> Result<Permit, Error> {
        // Dry-running a large transaction is work that has not been charged yet.
        if let Some(write) = request.write().filter(|_| request.is_short()) {
            self.throughput.check_limits(write).await?;
        }
        let charge =
            self.throughput.acquire(&self.throughput.payer(who, &caller.user), request).await?;
        // Apply does not recheck on a standby, or while a member runs an earlier release.
        let is_last =
            || !self.throughput.are_limits_exact() || !self.passage.stage().takes_writes();
        if let Some((write, charge)) = request.write().zip(charge.as_ref()).filter(|_| is_last()) {
            charge.meter().around(self.throughput.check_limits(write)).await?;
        }
        // Apply rejects a command if any user or role changed after its caller was authenticated.
        let caller = match self.credentials.is_current(&caller)? {
            true => caller,
            false => self.authenticate(who).await?,
        };
        Ok(Permit { caller, charge: charge.map(Box::new) })
    }

    /// Admits a root-only command that is exempt from rate limits.
    ///
    /// # Errors
    /// Fails if the caller is not root.
    pub async fn admit_root(&self, who: &Who) -> Result<Permit, Error> {
        let caller = self.authorise(who, Freshness::Linearizable, |judge| judge.root()).await?;
        Ok(Permit { caller, charge: None })
    }

    /// Admits a watch on `range`. As in etcd, the watch continues if the permission is later
    /// revoked.
    ///
    /// # Errors
    /// Fails if the caller may not read the range or the tenant's queue is full.
    pub async fn admit_watcher(
        &self,
        who: &Who,
        create: &WatchCreateRequest,
        range: &KeyRange,
    ) -> Result<(), Error> {
        decided(self.credentials.may_watch(who, range).await)?;
        if self.has_budgets() {
            let payer = self.payer(who).await;
            if let Some(mut charge) = Box::pin(self.throughput.acquire(&payer, create)).await? {
                charge.pay(&[]);
            }
        }
        Ok(())
    }

    /// Returns the payer for a watch stream's events. An invalid token is ignored here, since it
    /// cannot create a watch.
    pub async fn payer(&self, who: &Who) -> Payer {
        self.throughput.payer(who, &self.credentials.caller(who).await.unwrap_or_default().user)
    }

    /// Runs step 1 only. The caller is anonymous while auth is disabled.
    ///
    /// # Errors
    /// Fails if the token is invalid.
    pub async fn authenticate(&self, who: &Who) -> Result<Caller, Error> {
        decided(self.credentials.caller(who).await)
    }

    /// Runs steps 1 and 2. A denial is confirmed against a view with `freshness`, because an entry
    /// that is not yet applied locally may grant the permission.
    async fn authorise(
        &self,
        who: &Who,
        freshness: Freshness,
        may: impl Fn(Judge<'_>) -> Result<(), Denied>,
    ) -> Result<Caller, Error> {
        if !self.credentials.is_enabled()? {
            return Ok(Caller::default());
        }
        fail::fail_point!("admitted-unauthorised", who.token.is_none(), |_| Ok(Caller::default()));
        let caller = self.authenticate(who).await?;
        if self.credentials.allows_now(&caller, &may)? {
            return Ok(caller);
        }
        Box::pin(async {
            self.check(who, &self.reader.view(freshness).await?, &may).await?;
            self.authenticate(who).await
        })
        .await
    }

    /// Runs steps 1 and 2 for a read, using the permissions in the view that serves it.
    ///
    /// # Errors
    /// Fails if the caller is denied or the store cannot be read.
    pub async fn check(
        &self,
        who: &Who,
        view: &View,
        may: impl FnOnce(Judge<'_>) -> Result<(), Denied>,
    ) -> Result<(), Error> {
        decided(self.credentials.check(who, view, may).await)
    }

    /// Runs steps 1 and 2 for a lease renewal. As in etcd, a member whose apply loop is stalled
    /// allows the renewal based on its local permissions.
    ///
    /// # Errors
    /// Fails if the caller is denied or no leader responds.
    pub async fn check_renewal(&self, who: &Who, renewal: &impl Admissible) -> Result<(), Error> {
        if !self.credentials.is_enabled()? {
            return Ok(());
        }
        let view = self.reader.view_unless_stalled().await?;
        if self.credentials.check(who, &view, |judge| renewal.authorise(judge)).await.is_ok() {
            return Ok(());
        }
        let view = self.reader.view(Freshness::Linearizable).await?;
        self.check(who, &view, |judge| renewal.authorise(judge)).await
    }

    /// Runs steps 1 and 2 for a request that involves no keys.
    ///
    /// # Errors
    /// Fails if the caller lacks `role`.
    pub async fn require(&self, who: &Who, standing: Standing) -> Result<(), Error> {
        decided(self.credentials.require(who, standing).await)
    }

    /// Requires root, which may present a name and password instead of a token. Needs no leader.
    ///
    /// # Errors
    /// Fails if the caller is not root.
    pub async fn require_root(&self, who: &Who, name: &str, password: &str) -> Result<(), Error> {
        decided(self.credentials.require_root(who, name, password).await)
    }

    /// Like `require_root`, but uses quorum-confirmed permissions if there is a leader.
    ///
    /// # Errors
    /// Fails if the caller is not root.
    pub async fn require_to_force(
        &self,
        who: &Who,
        name: &str,
        password: &str,
    ) -> Result<(), Error> {
        decided(self.credentials.require_to_force(who, name, password).await)
    }
}

/// Updates the denial metric. Every auth decision passes through here.
fn decided<T>(decision: Result<T, Error>) -> Result<T, Error> {
    if let Err(Error::InvalidToken | Error::Rejected(Rejection::Auth(_))) = &decision {
        METERS.throughput.denied.inc();
    }
    decision
}
