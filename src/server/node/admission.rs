//! The one path by which a client's request gets in, whatever protocol has brought it:
//!
//! 1. **Authenticate**: who is it?
//! 2. **Authorise**: may it do this? A denied request reaches no later step and never enters the
//!    log, so it learns nothing about keys, quotas or budgets, and spends nobody's.
//! 3. **Check quotas**: that of the store, and the limits on prefixes.
//! 4. **Apply rate limits**: wait for the budgets of the tenants whose keys it touches.
//!
//! Requests about members, users and maintenance have no quota and no price, and end at step 2.
//! Permissions and limits can change while a request is under way, so the state machine checks them
//! again when it applies a command, and a read is checked again in the view that answers it.
//!
//! Services can't reach the checks of [`Credentials`], and can't propose without a [`Permit`].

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

/// Admits requests. Clones share everything.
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
    /// `None` while nothing is priced.
    pub charge: Option<Box<Charge>>,
}

impl Permit {
    /// In whose name a command is proposed.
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

    /// Whether requests are priced, and so may wait here.
    pub fn has_budgets(&self) -> bool {
        self.throughput.is_on()
    }

    /// Takes a valid request about keys or leases through all four steps.
    ///
    /// # Errors
    /// The refusal of the first step that has one. Nothing of the request has happened.
    pub async fn admit(&self, who: &Who, request: &impl Admissible) -> Result<Permit, Error> {
        if let Some(permit) = self.admit_unpriced_read(request) {
            return Ok(permit);
        }
        let bytes = request.space();
        let caller = self.admit_to_store(who, request, bytes).await?;
        self.space.check_alarm(bytes).await?;
        match self.has_budgets() {
            // Boxed, so that requests without budgets don't carry its state.
            true => Box::pin(self.admit_to_tenants(who, caller, request)).await,
            false => Ok(Permit { caller, charge: None }),
        }
    }

    /// Without budgets a read has no steps 3 and 4, so the check in its view is early enough.
    pub fn admit_unpriced_read(&self, request: &impl Admissible) -> Option<Permit> {
        (request.checked_in_view().is_some() && !self.has_budgets())
            .then(|| Permit { caller: Caller::default(), charge: None })
    }

    /// For an invalid request. etcd checks the quota before the request, so a lack of space is
    /// reported instead of the fault; but here only to a caller with permission.
    ///
    /// # Errors
    /// There is no space for it.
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
        // Predicting what a long transaction does is work that it has not paid for.
        if let Some(write) = request.write().filter(|_| request.is_short()) {
            self.throughput.check_limits(write).await?;
        }
        let charge =
            self.throughput.acquire(&self.throughput.payer(who, &caller.user), request).await?;
        // At a standby, and beside a member of an earlier release, this check is the last.
        let is_last =
            || !self.throughput.are_limits_exact() || !self.passage.stage().takes_writes();
        if let Some((write, charge)) = request.write().zip(charge.as_ref()).filter(|_| is_last()) {
            charge.meter().around(self.throughput.check_limits(write)).await?;
        }
        // A command is refused if any user or role has changed since its caller was authenticated.
        let caller = match self.credentials.is_current(&caller)? {
            true => caller,
            false => self.authenticate(who).await?,
        };
        Ok(Permit { caller, charge: charge.map(Box::new) })
    }

    /// Admits a command that only root may propose, and that has no price.
    ///
    /// # Errors
    /// The caller is not root.
    pub async fn admit_root(&self, who: &Who) -> Result<Permit, Error> {
        let caller = self.authorise(who, Freshness::Linearizable, |judge| judge.root()).await?;
        Ok(Permit { caller, charge: None })
    }

    /// Admits a watcher of `range`. As in etcd it continues if its user loses the permission.
    ///
    /// # Errors
    /// The caller may not read the range, or its tenant's queue is full.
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

    /// Who pays for the events of a stream. A caller with an invalid token gets no watcher.
    pub async fn payer(&self, who: &Who) -> Payer {
        self.throughput.payer(who, &self.credentials.caller(who).await.unwrap_or_default().user)
    }

    /// Step 1 alone; no user while authentication is off.
    ///
    /// # Errors
    /// The token is not valid.
    pub async fn authenticate(&self, who: &Who) -> Result<Caller, Error> {
        decided(self.credentials.caller(who).await)
    }

    /// Steps 1 and 2. A permission may have been granted by an entry that this member has not
    /// applied yet, so a denial is confirmed in a view with this freshness.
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

    /// Steps 1 and 2 for a read, by the permissions in the view that answers it.
    ///
    /// # Errors
    /// The caller is denied, or the store can't be read.
    pub async fn check(
        &self,
        who: &Who,
        view: &View,
        may: impl FnOnce(Judge<'_>) -> Result<(), Denied>,
    ) -> Result<(), Error> {
        decided(self.credentials.check(who, view, may).await)
    }

    /// The same for the renewal of a lease. As in etcd, a member whose applying stalls allows it by
    /// the permissions that it has.
    ///
    /// # Errors
    /// The caller is denied, or no leader answers.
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

    /// Steps 1 and 2 for a call that names no key.
    ///
    /// # Errors
    /// The caller lacks the standing.
    pub async fn require(&self, who: &Who, standing: Standing) -> Result<(), Error> {
        decided(self.credentials.require(who, standing).await)
    }

    /// The same for root, which may give its name and password instead of a token. Needs no leader.
    ///
    /// # Errors
    /// The caller is not root.
    pub async fn require_root(&self, who: &Who, name: &str, password: &str) -> Result<(), Error> {
        decided(self.credentials.require_root(who, name, password).await)
    }

    /// The same by a quorum's permissions, if there is a leader.
    ///
    /// # Errors
    /// The caller is not root.
    pub async fn require_to_force(
        &self,
        who: &Who,
        name: &str,
        password: &str,
    ) -> Result<(), Error> {
        decided(self.credentials.require_to_force(who, name, password).await)
    }
}

/// Every denial of a caller passes here.
fn decided<T>(decision: Result<T, Error>) -> Result<T, Error> {
    if let Err(Error::InvalidToken | Error::Rejected(Rejection::Auth(_))) = &decision {
        METERS.throughput.denied.inc();
    }
    decision
}
