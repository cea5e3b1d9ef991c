//! Admission control. Every client request takes these steps, whatever its protocol:
//!
//! 1. **Authenticate** the caller.
//! 2. **Authorize** the request. A denied request reaches no later step and never enters the log,
//!    so it reveals nothing about keys, quotas or rate limits, and consumes none of them.
//! 3. **Check quotas**: the storage quota, the limits of the member's memory, and prefix quotas.
//! 4. **Apply rate limits** of the tenants whose keys the request touches.
//!
//! Membership, auth and maintenance requests have no storage quota or cost.
//! Permissions and quotas can change while a request is in flight, so the state machine rechecks a
//! command when it is applied, and a read is rechecked against the view that serves it.
//!
//! Services cannot call the checks of [`Authenticator`] directly, or propose without a [`Permit`].

mod audited;
mod limits;
mod requests;

pub use requests::Admissible;

use std::sync::{Arc, OnceLock};

use self::limits::StateLimits;
use crate::RequestRouter;
use orrery_proto::etcdserverpb::WatchCreateRequest;
use orrery_requests::{
    AuditedWatch, Auditor, Authenticator, Caller, Charge, Error, Freshness, Payer,
    PresentedCredentials, Quota, RateLimiter, ReadAccess, Reader, RequiredRole,
    quota::UnappliedWrite,
};
use orrery_state_machine::{Authorizer, AuthzError, Rejection, View};
use orrery_types::KeyRange;

/// Runs the admission steps. Cheap to clone.
#[derive(Clone)]
pub struct Admission {
    auth: Authenticator,
    reader: Reader,
    quota: Quota,
    limits: Arc<StateLimits>,
    router: RequestRouter,
    limiter: RateLimiter,
    pub auditor: Auditor,
}

/// Proof that a request has been admitted.
pub struct Permit {
    caller: Caller,
    /// `None` if no rate limit applies.
    pub charge: Option<Box<Charge>>,
    _unapplied: Option<UnappliedWrite>,
}

impl Permit {
    /// Returns a permit that is exempt from quotas and rate limits.
    fn free(caller: Caller) -> Permit {
        Permit { caller, charge: None, _unapplied: None }
    }

    /// Returns the user on whose behalf the command is proposed.
    pub fn caller(&self) -> &Caller {
        &self.caller
    }
}

impl Admission {
    pub(super) fn new(
        auth: &Authenticator,
        reader: &Reader,
        quota: &Quota,
        router: &RequestRouter,
        limiter: &RateLimiter,
        auditor: Auditor,
    ) -> Admission {
        Admission {
            auth: auth.clone(),
            reader: reader.clone(),
            quota: quota.clone(),
            limits: Arc::new(StateLimits::new(reader.clone())),
            router: router.clone(),
            limiter: limiter.clone(),
            auditor,
        }
    }

    /// Returns whether rate limiting is enabled, in which case admission may block.
    pub fn has_rate_limits(&self) -> bool {
        self.limiter.is_enabled()
    }

    /// Runs all 4 steps for a validated key or lease request.
    ///
    /// # Errors
    /// Fails with the first step's rejection. The request has then had no effect.
    pub async fn admit(
        &self,
        creds: &PresentedCredentials,
        request: &impl Admissible,
    ) -> Result<Permit, Error> {
        if let Some(permit) = self.admit_read_fast(request) {
            return Ok(permit);
        }
        let bytes = request.quota_bytes();
        let permit = self.admit_to_store(creds, request, bytes).await?;
        self.quota.check_alarm(bytes).await?;
        self.limits.admit(request).await?;
        if self.auditor.takes_events() {
            request.reads(&mut |range| self.record_read(creds, &permit.caller, range));
        }
        if self.has_rate_limits() {
            // Boxed to keep the future small when rate limiting is off.
            Box::pin(self.admit_to_tenants(creds, permit, request)).await
        } else {
            Ok(permit)
        }
    }

    /// Fast path for reads while rate limiting is off. Steps 3 and 4 do not apply, so the
    /// permission check in the read's view is early enough, unless the read is audited.
    pub fn admit_read_fast(&self, request: &impl Admissible) -> Option<Permit> {
        let is_fast = || !self.has_rate_limits() && !self.auditor.takes_events();
        (request.checked_in_view().is_some() && is_fast()).then(|| Permit::free(Caller::default()))
    }

    /// Checks the quota for an invalid request. etcd checks the quota before validating, and so
    /// reports a full store instead of the validation error. Orrery does so only for authorized
    /// callers.
    ///
    /// # Errors
    /// Fails if the request exceeds the storage quota.
    pub async fn check_invalid(
        &self,
        creds: &PresentedCredentials,
        request: &impl Admissible,
    ) -> Result<(), Error> {
        let bytes = request.quota_bytes();
        if bytes == 0 {
            return Ok(());
        }
        match self.admit_to_store(creds, request, bytes).await {
            Err(full @ Error::Rejected(Rejection::NoSpace)) => Err(full),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    async fn admit_to_store(
        &self,
        creds: &PresentedCredentials,
        request: &impl Admissible,
        bytes: u64,
    ) -> Result<Permit, Error> {
        let freshness = request.checked_in_view().unwrap_or(Freshness::Linearizable);
        let denied = OnceLock::new();
        let check = |authz: Authorizer<'_>| {
            let note = |_: &_| _ = denied.set(request.denied_range(authz).map(Box::new));
            request.authorize(authz).inspect_err(note)
        };
        let decision = self.authorize(creds, freshness, check).await;
        let range =
            || denied.into_inner().flatten().map(|range| *range).or_else(|| request.range());
        let caller = self.decided(creds, range, decision).await?;
        Ok(Permit { caller, charge: None, _unapplied: self.quota.admit(bytes).await? })
    }

    async fn admit_to_tenants(
        &self,
        creds: &PresentedCredentials,
        Permit { caller, _unapplied, .. }: Permit,
        request: &impl Admissible,
    ) -> Result<Permit, Error> {
        // Dry-running a large transaction is work that has not been charged yet.
        if let Some(write) = request.write().filter(|_| request.is_short()) {
            self.limiter.check_quotas(write).await?;
        }
        let charge =
            self.limiter.acquire(&self.limiter.payer(creds, &caller.user), request).await?;
        // Apply does not recheck on a standby, or until the quotas are exact.
        let is_final = || !self.limiter.are_quotas_exact() || !self.router.stage().accepts_writes();
        if let Some((write, charge)) = request.write().zip(charge.as_ref()).filter(|_| is_final()) {
            charge.meter().scope(self.limiter.check_quotas(write)).await?;
        }
        // Apply rejects a command if any user or role changed after its caller was authenticated.
        let caller =
            if self.auth.is_current(&caller)? { caller } else { self.authenticate(creds).await? };
        Ok(Permit { caller, charge: charge.map(Box::new), _unapplied })
    }

    /// Admits a root-only command that is exempt from rate limits.
    ///
    /// # Errors
    /// Fails if the caller is not root.
    pub async fn admit_root(&self, creds: &PresentedCredentials) -> Result<Permit, Error> {
        let decision = self.authorize(creds, Freshness::Linearizable, |authz| authz.root()).await;
        Ok(Permit::free(self.decided(creds, || None, decision).await?))
    }

    /// Admits one more user, role, permission or granted role, of `encoded_len` bytes, on behalf of
    /// a caller with the permit of [`Admission::admit_root`].
    ///
    /// # Errors
    /// Fails if there are too many for the member's memory.
    pub async fn admit_access(&self, _root: &Permit, encoded_len: usize) -> Result<(), Error> {
        self.limits.admit_access(encoded_len).await
    }

    /// Admits a watch on `range`. Its stream must also hold a [`ReadAccess`].
    ///
    /// # Errors
    /// Fails if the caller may not read the range or the tenant's queue is full.
    pub async fn admit_watcher(
        &self,
        creds: &PresentedCredentials,
        create: &WatchCreateRequest,
        range: &KeyRange,
    ) -> Result<Option<AuditedWatch>, Error> {
        let decision = self.auth.check_watch(creds, range).await;
        self.decided(creds, || Some(range.clone()), decision).await?;
        let audited = self.note_watch(creds, "Watch", range).await;
        if self.has_rate_limits() {
            let payer = self.payer(creds).await;
            if let Some(mut charge) = Box::pin(self.limiter.acquire(&payer, create)).await? {
                charge.pay(&[]);
            }
        }
        Ok(audited)
    }

    /// Runs step 1 for a stream, which repeats step 2 whenever users or roles change.
    ///
    /// # Errors
    /// Fails if the token is invalid.
    pub async fn read_access(&self, creds: &PresentedCredentials) -> Result<ReadAccess, Error> {
        self.decided(creds, || None, self.auth.read_access(creds).await).await
    }

    /// Returns the payer for a watch stream's events. An invalid token is ignored here, since it
    /// cannot create a watch.
    pub async fn payer(&self, creds: &PresentedCredentials) -> Payer {
        self.limiter.payer(creds, &self.auth.caller(creds).await.unwrap_or_default().user)
    }

    /// Runs step 1 only. The caller is anonymous while auth is disabled.
    ///
    /// # Errors
    /// Fails if the token is invalid.
    pub async fn authenticate(&self, creds: &PresentedCredentials) -> Result<Caller, Error> {
        self.decided(creds, || None, self.auth.caller(creds).await).await
    }

    /// Runs steps 1 and 2. A denial is confirmed against a view with `freshness`, because an entry
    /// that is not yet applied locally may grant the permission.
    async fn authorize(
        &self,
        creds: &PresentedCredentials,
        freshness: Freshness,
        check: impl Fn(Authorizer<'_>) -> Result<(), AuthzError>,
    ) -> Result<Caller, Error> {
        if !self.auth.is_enabled()? {
            return Ok(creds.anonymous());
        }
        fail::fail_point!("admitted-unauthorised", creds.token.is_none(), |_| {
            Ok(Caller::default())
        });
        let caller = self.auth.caller(creds).await?;
        if self.auth.allows_locally(&caller, &check)? {
            return Ok(caller);
        }
        Box::pin(async {
            self.auth.check(creds, &self.reader.view(freshness).await?, &check).await?;
            self.auth.caller(creds).await
        })
        .await
    }

    /// Runs steps 1 and 2 for a read, using the permissions in the view that serves it.
    ///
    /// # Errors
    /// Fails if the caller is denied or the store cannot be read.
    pub async fn check(
        &self,
        creds: &PresentedCredentials,
        view: &View,
        check: impl FnOnce(Authorizer<'_>) -> Result<(), AuthzError>,
    ) -> Result<(), Error> {
        self.decided(creds, || None, self.auth.check(creds, view, check).await).await
    }

    /// Runs steps 1 and 2 for a lease renewal. As in etcd, a member whose apply loop is stalled
    /// allows the renewal based on its local permissions.
    ///
    /// # Errors
    /// Fails if the caller is denied or no leader responds.
    pub async fn check_renewal(
        &self,
        creds: &PresentedCredentials,
        renewal: &impl Admissible,
    ) -> Result<(), Error> {
        if !self.auth.is_enabled()? {
            return Ok(());
        }
        let view = self.reader.view_unless_stalled().await?;
        if self.auth.check(creds, &view, |authz| renewal.authorize(authz)).await.is_ok() {
            return Ok(());
        }
        let view = self.reader.view(Freshness::Linearizable).await?;
        self.check(creds, &view, |authz| renewal.authorize(authz)).await
    }

    /// Runs steps 1 and 2 for a request that involves no keys.
    ///
    /// # Errors
    /// Fails if the caller lacks `role`.
    pub async fn require(
        &self,
        creds: &PresentedCredentials,
        role: RequiredRole,
    ) -> Result<(), Error> {
        self.decided(creds, || None, self.auth.require(creds, role).await).await
    }

    /// Requires root, which may present a name and password instead of a token. Needs no leader.
    ///
    /// # Errors
    /// Fails if the caller is not root.
    pub async fn require_root(
        &self,
        creds: &PresentedCredentials,
        name: &str,
        password: &str,
    ) -> Result<(), Error> {
        self.decided_by_password(creds, name, self.auth.require_root(creds, name, password).await)
            .await
    }

    /// Like `require_root`, but uses quorum-confirmed permissions if there is a leader.
    ///
    /// # Errors
    /// Fails if the caller is not root.
    pub async fn require_root_to_force(
        &self,
        creds: &PresentedCredentials,
        name: &str,
        password: &str,
    ) -> Result<(), Error> {
        self.decided_by_password(
            creds,
            name,
            self.auth.require_root_to_force(creds, name, password).await,
        )
        .await
    }
}
