//! Authentication by password, token or certificate, and permission checks outside the apply loop.
//!
//! Anything that is slow or needs a clock or a secret happens here, before a command is proposed.
//! Hashing a password takes about 50 ms and runs on a blocking thread.

mod entry_age;
mod hashed_requests;
mod jwt;
mod options;
mod password;
mod read_access;
mod simple;
mod unconfirmed;

use std::{
    net::SocketAddr,
    pin::pin,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout_at};

pub use self::jwt::{Error as JwtError, Files as JwtFiles, Jwt};
pub use self::options::{Options, TokenKind};
pub use self::read_access::{Permissions, ReadAccess};
use self::{password::PasswordHasher, simple::Token};
pub use self::{simple::Tokens, unconfirmed::last_unconfirmed_change};
use crate::{
    Caller, Client, Error,
    proposal::Proposer,
    read::{Freshness, Reader},
    redirect::or_redirect,
};
use orrery_concurrency::watch;
use orrery_proto::command::{Authenticate, command::Operation};
use orrery_raft::Raft;
use orrery_state_machine::{AuthCache, Authorizer, AuthzError, Reply, View};
use orrery_storage::Storage;
use orrery_tables::{
    auth::{self, Access, AuthInfo, Rejection},
    membership::Members,
};
use orrery_types::{KeyRange, MemberId, Revision};

/// Poll interval while waiting to apply the entry that issued a token.
const TOKEN_POLL: Duration = Duration::from_millis(5);

/// The credentials presented with a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PresentedCredentials {
    pub token: Option<String>,
    /// The common name or URI of the verified client certificate; empty if it has none.
    pub certificate_user: Option<Arc<str>>,
    /// That name, even where it does not authenticate, as on the JSON gateway. Selects the tenant.
    pub certificate: Option<Arc<str>>,
    /// The client's remote address, if the listener knows it.
    pub address: Option<SocketAddr>,
    /// The name of the gRPC method. Known only while auditing is enabled.
    pub method: Option<&'static str>,
}

/// The role required for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequiredRole {
    /// Any caller, but a token must be valid if present.
    Any,
    User,
    /// Root according to the local auth state.
    Root,
    /// Root according to a linearizable read, for requests that are not rechecked on apply.
    LinearizableRoot,
}

/// Authenticates callers. Cheap to clone.
#[derive(Clone)]
pub struct Authenticator(Arc<Inner>);

struct Inner {
    deps: AuthDeps,
    passwords: PasswordHasher,
    /// Whether a quorum has superseded [`AuthDeps::unconfirmed_change`].
    is_confirmed: AtomicBool,
}

/// Dependencies of [`Authenticator`].
pub struct AuthDeps {
    pub options: Options,
    pub tokens: Tokens,
    /// The last index in the log at the start.
    pub replayed: u64,
    /// See [`last_unconfirmed_change`]. `None` unless an earlier release wrote the log.
    pub unconfirmed_change: Option<u64>,
    pub cache: AuthCache,
    /// Notified when users or roles have changed.
    pub changes: watch::Receiver<()>,
    pub storage: Storage,
    pub raft: Raft,
    pub proposer: Proposer,
    pub reader: Reader,
    pub timeout: Duration,
    pub members: watch::Receiver<Arc<Members>>,
    /// The local member's ID and incarnation.
    pub member: (MemberId, u64),
}

/// A new token and the current store revision.
type IssuedToken = (String, Revision);

/// An authenticated user.
struct UserInfo {
    user: String,
    /// The auth revision in the token; `None` if the current revision applies.
    auth_revision: Option<u64>,
}

impl Authenticator {
    pub fn new(deps: AuthDeps) -> Authenticator {
        let passwords = PasswordHasher::new(deps.options.bcrypt_cost);
        Authenticator(Arc::new(Inner { deps, passwords, is_confirmed: AtomicBool::new(false) }))
    }

    fn deps(&self) -> &AuthDeps {
        &self.0.deps
    }

    /// Returns the locally applied users, roles and permissions.
    fn rules(&self) -> Result<Arc<auth::Rules>, Error> {
        Ok(self.deps().cache.current(&self.deps().storage)?)
    }

    /// Returns the user on whose behalf a command is proposed; anonymous while auth is disabled.
    ///
    /// # Errors
    /// Fails if the token is invalid or the store cannot be read.
    pub async fn caller(&self, creds: &PresentedCredentials) -> Result<Caller, Error> {
        if !self.is_enabled()? {
            return Ok(creds.anonymous());
        }
        let Some(info) = self.identify(creds).await? else { return Ok(creds.anonymous()) };
        // Read again, because token validation may have waited for more entries to be applied.
        let current = self.rules()?.state().revision;
        let auth_revision = info.auth_revision.unwrap_or(current);
        Ok(Caller { auth_revision, user: info.user, ..creds.anonymous() })
    }

    /// Checks that the caller has `role`, for requests that involve no keys.
    ///
    /// # Errors
    /// Fails if the caller is denied, the token is invalid or the store cannot be read.
    pub async fn require(
        &self,
        creds: &PresentedCredentials,
        role: RequiredRole,
    ) -> Result<(), Error> {
        match role {
            RequiredRole::Any | RequiredRole::User => {}
            RequiredRole::Root => self.wait_ready().await?,
            RequiredRole::LinearizableRoot => self.catch_up().await?,
        }
        self.check_role(creds, role).await
    }

    /// Like `require`, without waiting for the local auth state to catch up.
    async fn check_role(
        &self,
        creds: &PresentedCredentials,
        role: RequiredRole,
    ) -> Result<(), Error> {
        self.check_confirmed().await?;
        if !self.is_enabled()? {
            return Ok(());
        }
        let caller = self.caller(creds).await?;
        let rules = self.rules()?;
        match role {
            RequiredRole::Any => Ok(()),
            RequiredRole::User => Ok(rules.check_user(caller.principal())?),
            RequiredRole::Root | RequiredRole::LinearizableRoot => {
                Ok(rules.check_root(caller.principal())?)
            }
        }
    }

    /// Waits until this member has applied its own published attributes. A new member has no users
    /// at first, even if the cluster does, and that entry follows all earlier auth changes in the
    /// log.
    async fn wait_published(&self) -> Result<(), Error> {
        let AuthDeps { members, member: (id, incarnation), .. } = self.deps();
        let mut members = members.clone();
        // A removed member that is still running has the auth state too.
        let wait = members.wait_for(|members| members.was_published(*id, *incarnation));
        wait.await.map(drop).map_err(|_| Error::Stopped)
    }

    /// Like `wait_published`, bounded by the request timeout.
    async fn wait_ready(&self) -> Result<(), Error> {
        let wait = tokio::time::timeout(self.deps().timeout, self.wait_published());
        wait.await.map_err(|_| Error::Timeout)?
    }

    /// Catches up with the leader. A lagging member may miss new users or a revoked root role.
    async fn catch_up(&self) -> Result<(), Error> {
        self.wait_ready().await?;
        self.deps().reader.wait_fresh(Freshness::Linearizable, None).await
    }

    /// Requires root for a forced change, using a linearizable auth state or, without a leader, the
    /// local one.
    ///
    /// # Errors
    /// See [`Authenticator::require_root`].
    pub async fn require_root_to_force(
        &self,
        creds: &PresentedCredentials,
        name: &str,
        password: &str,
    ) -> Result<(), Error> {
        let has_leader = || self.deps().raft.leader().borrow().is_some();
        if has_leader() {
            match self.catch_up().await {
                // The leader was lost meanwhile.
                Err(_) if !has_leader() => {}
                outcome => outcome?,
            }
        }
        self.wait_ready().await?;
        self.require_root(creds, name, password).await
    }

    /// Requires root, as in [`Authenticator::require`] or, if `name` is set, by checking its
    /// password locally. The latter is needed because no tokens are issued without a leader.
    ///
    /// # Errors
    /// Fails if the caller is not root, the password is wrong or the store cannot be read.
    pub async fn require_root(
        &self,
        creds: &PresentedCredentials,
        name: &str,
        password: &str,
    ) -> Result<(), Error> {
        self.check_confirmed().await?;
        if name.is_empty() || !self.is_enabled()? {
            // Without a quorum, the local auth state is the best available.
            return self.check_role(creds, RequiredRole::Root).await;
        }
        self.check_password(self.deps().reader.view(Freshness::Any).await?, name, password).await?;
        let rules = self.rules()?;
        Ok(rules.check_root(AuthInfo { user: name, auth_revision: rules.state().revision })?)
    }

    /// Checks that the caller may watch `range`.
    ///
    /// # Errors
    /// Fails if the caller is denied, the token is invalid or the store cannot be read.
    pub async fn check_watch(
        &self,
        creds: &PresentedCredentials,
        range: &KeyRange,
    ) -> Result<(), Error> {
        // A new member has no users at first, and would deliver events from before it has them.
        self.wait_published().await?;
        if !self.is_enabled()? {
            return Ok(());
        }
        let caller = self.caller(creds).await?;
        Ok(self.rules()?.check(caller.principal(), Access::Read, range)?)
    }

    /// Authorizes a read from `view` against the auth state in that same view.
    ///
    /// # Errors
    /// Fails if the caller is denied, the token is invalid or the store cannot be read.
    pub async fn check(
        &self,
        creds: &PresentedCredentials,
        view: &View,
        check: impl FnOnce(Authorizer<'_>) -> Result<(), AuthzError>,
    ) -> Result<(), Error> {
        let Some(rules) = self.deps().cache.for_view(view)? else { return Ok(()) };
        let state = rules.state();
        if !state.enabled {
            return Ok(());
        }
        let caller = match self.identify(creds).await? {
            None => Caller::default(),
            Some(UserInfo { user, auth_revision }) => {
                let auth_revision = auth_revision.unwrap_or(state.revision);
                Caller { user, auth_revision, ..Caller::default() }
            }
        };
        Ok(check(view.authorizer(&rules, caller.principal()))?)
    }

    /// Returns whether `check` passes against the current local permissions.
    pub fn allows_locally(
        &self,
        caller: &Caller,
        check: impl FnOnce(Authorizer<'_>) -> Result<(), AuthzError>,
    ) -> Result<bool, Error> {
        let rules = self.rules()?;
        let snapshot = self.deps().storage.snapshot();
        Ok(check(Authorizer::new(&rules, caller.principal(), &snapshot)).is_ok())
    }

    /// Returns whether users and roles are unchanged since the caller was authenticated.
    pub fn is_current(&self, caller: &Caller) -> Result<bool, Error> {
        let state = self.rules()?.state();
        Ok(!state.enabled || state.revision == caller.auth_revision)
    }

    /// Authorizes a command that will be executed on another cluster, against the auth state in
    /// `view`.
    pub fn check_command(
        &self,
        caller: &Caller,
        view: &View,
        operation: &Operation,
    ) -> Result<(), Error> {
        let rules = self.deps().cache.for_view(view)?.filter(|rules| rules.state().enabled);
        let Some(rules) = rules else { return Ok(()) };
        Ok(view.authorizer(&rules, caller.principal()).command(operation)?)
    }

    /// Returns whether auth is enabled in the local state.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub fn is_enabled(&self) -> Result<bool, Error> {
        Ok(self.rules()?.state().enabled)
    }

    /// Returns the caller's identity, or `None` without credentials. Auth must be enabled.
    async fn identify(&self, creds: &PresentedCredentials) -> Result<Option<UserInfo>, Error> {
        if let Some(token) = &creds.token {
            return self.verify_token(token).await.map(Some);
        }
        let name = creds.certificate_user.as_ref().filter(|_| self.deps().options.by_certificate);
        Ok(name.map(|name| UserInfo { user: name.as_ref().to_owned(), auth_revision: None }))
    }

    async fn verify_token(&self, token: &str) -> Result<UserInfo, Error> {
        match &self.deps().options.tokens {
            TokenKind::None => Err(Error::InvalidToken),
            TokenKind::Jwt(jwt) => {
                let (user, auth_revision) = jwt.verify(token).ok_or(Error::InvalidToken)?;
                Ok(UserInfo { user, auth_revision: Some(auth_revision) })
            }
            TokenKind::Simple { .. } => {
                let token = Token::parse(token).ok_or(Error::InvalidToken)?;
                or_redirect(pin!(self.wait_applied(token.index))).await?;
                let AuthDeps { tokens, raft, replayed, .. } = self.deps();
                let age = || entry_age::at_least(raft, token.index, token.index <= *replayed);
                let user = tokens.user(&token, Instant::now(), age);
                Ok(UserInfo { user: user.ok_or(Error::InvalidToken)?, auth_revision: None })
            }
        }
    }

    fn timeout(&self) -> Duration {
        self.deps().raft.plus_failover(self.deps().timeout)
    }

    /// Waits until the entry that issued a token is applied, so that a new token is immediately
    /// valid on every member.
    async fn wait_applied(&self, index: u64) -> Result<(), Error> {
        let deadline = Instant::now() + self.timeout();
        // Poll rather than register a waiter, which would leak for a forged index.
        while self.deps().raft.applied().index() < index {
            if Instant::now() >= deadline {
                return Err(Error::InvalidToken);
            }
            sleep(TOKEN_POLL).await;
        }
        Ok(())
    }

    /// Verifies a password and returns a new token with the current store revision.
    ///
    /// # Errors
    /// Fails if auth is disabled, the user does not exist or the password is wrong.
    pub async fn authenticate(&self, name: &str, password: &str) -> Result<IssuedToken, Error> {
        let deadline = Instant::now() + self.timeout();
        loop {
            let attempt = self.try_authenticate(name, password);
            let token = timeout_at(deadline, attempt).await.map_err(|_| Error::Timeout)?;
            let stale = Error::Rejected(Rejection::OldRevision.into());
            match token {
                // The auth state changed during the password check, so retry.
                Err(error) if error == stale => (),
                Ok(_) | Err(_) => return token,
            }
        }
    }

    async fn try_authenticate(&self, name: &str, password: &str) -> Result<IssuedToken, Error> {
        let view = self.deps().reader.view(Freshness::Linearizable).await?;
        let state = view.auth()?;
        if !state.enabled {
            return Err(Rejection::NotEnabled.into());
        }
        let revision = view.keys().revision();
        self.check_password(view, name, password).await?;
        match &self.deps().options.tokens {
            TokenKind::None => Err(Rejection::AuthenticationFailed.into()),
            TokenKind::Jwt(jwt) => {
                let token = jwt.sign(name, state.revision).ok_or(Error::VerifyOnly)?;
                Ok((token, revision))
            }
            TokenKind::Simple { .. } => self.issue_token(name, state.revision).await,
        }
    }

    async fn check_password(&self, view: View, name: &str, password: &str) -> Result<(), Error> {
        let user = view.user(name)?;
        drop(view);
        if user.as_ref().is_some_and(auth::has_no_password) {
            return Err(Rejection::NoPasswordUser.into());
        }
        if self.0.passwords.verify(password, user.map(|user| user.password)).await? {
            Ok(())
        } else {
            Err(Rejection::AuthenticationFailed.into())
        }
    }

    async fn issue_token(&self, name: &str, auth_revision: u64) -> Result<IssuedToken, Error> {
        let secret = simple::secret();
        let secret_digest = Bytes::copy_from_slice(&simple::digest(&secret));
        let cmd = Authenticate { name: name.to_owned(), secret_digest, auth_revision };
        match self.deps().proposer.command(Operation::Authenticate(cmd)).await? {
            (Reply::TokenIssued { index }, revision) => Ok((format!("{secret}.{index}"), revision)),
            _ => Err(Error::Stopped),
        }
    }
}

impl PresentedCredentials {
    /// Returns the caller as far as the connection tells, without a user.
    pub fn anonymous(&self) -> Caller {
        let client = Client { certificate: self.certificate.clone(), address: self.address };
        Caller { client, ..Caller::default() }
    }
}

impl Caller {
    fn principal(&self) -> AuthInfo<'_> {
        AuthInfo { user: &self.user, auth_revision: self.auth_revision }
    }
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Error {
        Error::Rejected(rejection.into())
    }
}

impl From<AuthzError> for Error {
    fn from(denied: AuthzError) -> Error {
        match denied {
            AuthzError::Rejected(rejection) => Error::Rejected(rejection),
            AuthzError::Storage(error) => Error::Storage(error),
        }
    }
}
