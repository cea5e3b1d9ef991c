//! Authentication by password, token or certificate, and permission checks outside the apply loop.
//!
//! Anything that is slow or needs a clock or a secret happens here, before a command is proposed.
//! Hashing a password takes about 50 ms and runs on a blocking thread.

mod jwt;
mod options;
mod password;
mod simple;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout_at};

pub use self::jwt::{Error as JwtError, Files as JwtFiles, Jwt};
pub use self::options::{Options, TokenKind};
pub(crate) use self::simple::Tokens;
use self::{password::Passwords, simple::Token};
use crate::{
    auth::{self, Access, Asker, Rejection},
    membership::Members,
    node::{
        Caller, Error,
        proposal::Proposer,
        read::{Freshness, Reader},
    },
    raft::Raft,
    state_machine::{Denied, InForce, Judge, Reply, View},
    storage::Storage,
};
use base::{
    proto::{
        command::{Authenticate, command::Operation},
        etcdserverpb::{AuthUserAddRequest, AuthUserChangePasswordRequest},
    },
    sync::watch,
    types::{KeyRange, MemberId, Revision},
};

/// Poll interval while waiting to apply the entry that issued a token.
const TOKEN_POLL: Duration = Duration::from_millis(5);

/// The credentials presented with a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Who {
    pub token: Option<String>,
    /// Common name of the verified client certificate; empty if it has none.
    pub common_name: Option<Arc<str>>,
    /// The common name, even where it does not authenticate, as on the JSON gateway. Selects the
    /// tenant.
    pub certificate: Option<Arc<str>>,
    /// The client's remote address, if the listener knows it.
    pub address: Option<SocketAddr>,
}

/// The role required for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// Any caller, but a token must be valid if present.
    Anybody,
    User,
    /// Root according to the local auth state.
    Root,
    /// Root according to a linearizable read, for requests that are not rechecked on apply.
    CurrentRoot,
}

/// Authenticates callers. Cheap to clone.
#[derive(Clone)]
pub struct Credentials(Arc<Shared>);

struct Shared {
    parts: Parts,
    passwords: Passwords,
}

/// Dependencies of [`Authenticator`].
pub(crate) struct Parts {
    pub(crate) options: Options,
    pub(crate) tokens: Tokens,
    pub(crate) in_force: InForce,
    pub(crate) storage: Storage,
    pub(crate) raft: Raft,
    pub(crate) proposer: Proposer,
    pub(crate) reader: Reader,
    pub(crate) timeout: Duration,
    pub(crate) members: watch::Receiver<Arc<Members>>,
    /// The local member's ID and incarnation.
    pub(crate) own: (MemberId, u64),
}

/// An authenticated user.
struct Known {
    user: String,
    /// The auth revision in the token; `None` if the current revision applies.
    auth_revision: Option<u64>,
}

impl Credentials {
    pub(crate) fn new(parts: Parts) -> Credentials {
        let passwords = Passwords::new(parts.options.bcrypt_cost);
        Credentials(Arc::new(Shared { parts, passwords }))
    }

    fn parts(&self) -> &Parts {
        &self.0.parts
    }

    /// Returns the user on whose behalf a command is proposed; anonymous while auth is disabled.
    ///
    /// # Errors
    /// Fails if the token is invalid or the store cannot be read.
    pub(super) async fn caller(&self, who: &Who) -> Result<Caller, Error> {
        let Parts { in_force, storage, .. } = self.parts();
        if !in_force.now(storage)?.state().enabled {
            return Ok(Caller::default());
        }
        let Some(known) = self.known(who).await? else { return Ok(Caller::default()) };
        // Read again, because token validation may have waited for more entries to be applied.
        let now = in_force.now(storage)?.state().revision;
        Ok(Caller { auth_revision: known.auth_revision.unwrap_or(now), user: known.user })
    }

    /// Checks that the caller has `role`, for requests that involve no keys.
    ///
    /// # Errors
    /// Fails if the caller is denied, the token is invalid or the store cannot be read.
    pub(super) async fn require(&self, who: &Who, standing: Standing) -> Result<(), Error> {
        match standing {
            Standing::Anybody | Standing::User => {}
            Standing::Root => self.introduced_in_time().await?,
            Standing::CurrentRoot => self.until_current().await?,
        }
        self.judge(who, standing).await
    }

    /// Like `require`, without waiting for the local auth state to catch up.
    async fn judge(&self, who: &Who, standing: Standing) -> Result<(), Error> {
        let Parts { in_force, storage, .. } = self.parts();
        if !in_force.now(storage)?.state().enabled {
            return Ok(());
        }
        let caller = self.caller(who).await?;
        let rules = in_force.now(storage)?;
        match standing {
            Standing::Anybody => Ok(()),
            Standing::User => Ok(rules.check_user(caller.asker())?),
            Standing::Root | Standing::CurrentRoot => Ok(rules.check_root(caller.asker())?),
        }
    }

    /// Waits until this member has applied its own published attributes. A new member has no users
    /// at first, even if the cluster does, and that entry follows all earlier auth changes in the
    /// log.
    async fn until_introduced(&self) -> Result<(), Error> {
        let Parts { members, own: (id, incarnation), .. } = self.parts();
        let mut members = members.clone();
        // A removed member that is still running has the auth state too.
        let knows = |members: &Members| {
            let removed = members.removed(*id).and_then(|row| row.incarnation);
            members.knows(*id, *incarnation) || removed == Some(*incarnation)
        };
        let introduced = members.wait_for(|members| knows(members));
        introduced.await.map(drop).map_err(|_| Error::Stopped)
    }

    /// Like `wait_published`, bounded by the request timeout.
    async fn introduced_in_time(&self) -> Result<(), Error> {
        let introduced = tokio::time::timeout(self.parts().timeout, self.until_introduced());
        introduced.await.map_err(|_| Error::Timeout)?
    }

    /// Catches up with the leader. A lagging member may miss new users or a revoked root role.
    async fn until_current(&self) -> Result<(), Error> {
        self.introduced_in_time().await?;
        self.parts().reader.reach(Freshness::Linearizable, None).await
    }

    /// Requires root for a forced change, using a linearizable auth state or, without a leader, the
    /// local one.
    ///
    /// # Errors
    /// See [`Authenticator::require_root`].
    pub(super) async fn require_to_force(
        &self,
        who: &Who,
        name: &str,
        password: &str,
    ) -> Result<(), Error> {
        let has_leader = || self.parts().raft.leader().borrow().is_some();
        if has_leader() {
            match self.until_current().await {
                // The leader was lost meanwhile.
                Err(_) if !has_leader() => {}
                outcome => outcome?,
            }
        }
        self.introduced_in_time().await?;
        self.require_root(who, name, password).await
    }

    /// Requires root, as in [`Authenticator::require`] or, if `name` is set, by checking its
    /// password locally. The latter is needed because no tokens are issued without a leader.
    ///
    /// # Errors
    /// Fails if the caller is not root, the password is wrong or the store cannot be read.
    pub(super) async fn require_root(
        &self,
        who: &Who,
        name: &str,
        password: &str,
    ) -> Result<(), Error> {
        let Parts { in_force, storage, reader, .. } = self.parts();
        if name.is_empty() || !in_force.now(storage)?.state().enabled {
            // Without a quorum, the local auth state is the best available.
            return self.judge(who, Standing::Root).await;
        }
        self.check_password(reader.view(Freshness::Any).await?, name, password).await?;
        let rules = in_force.now(storage)?;
        Ok(rules.check_root(Asker { user: name, auth_revision: rules.state().revision })?)
    }

    /// Checks that the caller may watch `range`.
    ///
    /// # Errors
    /// Fails if the caller is denied, the token is invalid or the store cannot be read.
    pub(super) async fn may_watch(&self, who: &Who, range: &KeyRange) -> Result<(), Error> {
        // Wait for the auth state, since the permission is not rechecked during the watch.
        self.until_introduced().await?;
        let Parts { in_force, storage, .. } = self.parts();
        if !in_force.now(storage)?.state().enabled {
            return Ok(());
        }
        let caller = self.caller(who).await?;
        Ok(in_force.now(storage)?.check(caller.asker(), Access::Read, range)?)
    }

    /// Authorizes a read from `view` against the auth state in that same view.
    ///
    /// # Errors
    /// Fails if the caller is denied, the token is invalid or the store cannot be read.
    pub(super) async fn check(
        &self,
        who: &Who,
        view: &View,
        may: impl FnOnce(Judge<'_>) -> Result<(), Denied>,
    ) -> Result<(), Error> {
        let Some(rules) = self.parts().in_force.of(view)? else { return Ok(()) };
        let state = rules.state();
        if !state.enabled {
            return Ok(());
        }
        let caller = match self.known(who).await? {
            None => Caller::default(),
            Some(Known { user, auth_revision }) => {
                Caller { user, auth_revision: auth_revision.unwrap_or(state.revision) }
            }
        };
        Ok(may(view.judge(&rules, caller.asker()))?)
    }

    /// Returns whether `check` passes against the current local permissions.
    pub(super) fn allows_now(
        &self,
        caller: &Caller,
        may: impl FnOnce(Judge<'_>) -> Result<(), Denied>,
    ) -> Result<bool, Error> {
        let Parts { in_force, storage, .. } = self.parts();
        Ok(may(Judge::new(&*in_force.now(storage)?, caller.asker(), &storage.snapshot())).is_ok())
    }

    /// Returns whether users and roles are unchanged since the caller was authenticated.
    pub(super) fn is_current(&self, caller: &Caller) -> Result<bool, Error> {
        let state = self.parts().in_force.now(&self.parts().storage)?.state();
        Ok(!state.enabled || state.revision == caller.auth_revision)
    }

    /// Authorizes a command that will be executed on another cluster, against the auth state in
    /// `view`.
    pub(crate) fn check_command(
        &self,
        caller: &Caller,
        view: &View,
        operation: &Operation,
    ) -> Result<(), Error> {
        let rules = self.parts().in_force.of(view)?.filter(|rules| rules.state().enabled);
        Ok(rules.map_or(Ok(()), |rules| view.judge(&rules, caller.asker()).command(operation))?)
    }

    /// Returns whether auth is enabled in the local state.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub fn is_enabled(&self) -> Result<bool, Error> {
        Ok(self.parts().in_force.now(&self.parts().storage)?.state().enabled)
    }

    /// Returns the caller's identity, or `None` without credentials. Auth must be enabled.
    async fn known(&self, who: &Who) -> Result<Option<Known>, Error> {
        if let Some(token) = &who.token {
            return self.by_token(token).await.map(Some);
        }
        let name = who.common_name.as_ref().filter(|_| self.parts().options.by_common_name);
        Ok(name.map(|name| Known { user: name.as_ref().to_owned(), auth_revision: None }))
    }

    async fn by_token(&self, token: &str) -> Result<Known, Error> {
        match &self.parts().options.tokens {
            TokenKind::None => Err(Error::InvalidToken),
            TokenKind::Jwt(jwt) => {
                let (user, auth_revision) = jwt.verify(token).ok_or(Error::InvalidToken)?;
                Ok(Known { user, auth_revision: Some(auth_revision) })
            }
            TokenKind::Simple { .. } => {
                let token = Token::parse(token).ok_or(Error::InvalidToken)?;
                self.applied(token.index).await?;
                let user = self.parts().tokens.user(&token, Instant::now());
                Ok(Known { user: user.ok_or(Error::InvalidToken)?, auth_revision: None })
            }
        }
    }

    fn timeout(&self) -> Duration {
        self.parts().raft.with_elections(self.parts().timeout)
    }

    /// Waits until the entry that issued a token is applied, so that a new token is immediately
    /// valid on every member.
    async fn applied(&self, index: u64) -> Result<(), Error> {
        let deadline = Instant::now() + self.timeout();
        // Poll rather than register a waiter, which would leak for a forged index.
        while self.parts().raft.applied().index() < index {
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
    pub async fn authenticate(
        &self,
        name: &str,
        password: &str,
    ) -> Result<(String, Revision), Error> {
        let deadline = Instant::now() + self.timeout();
        loop {
            let trying = self.try_to_authenticate(name, password);
            let token = timeout_at(deadline, trying).await.map_err(|_| Error::Timeout)?;
            let stale = Error::Rejected(Rejection::OldRevision.into());
            match token {
                // The auth state changed during the password check, so retry.
                Err(error) if error == stale => (),
                Ok(_) | Err(_) => return token,
            }
        }
    }

    async fn try_to_authenticate(
        &self,
        name: &str,
        password: &str,
    ) -> Result<(String, Revision), Error> {
        let view = self.parts().reader.view(Freshness::Linearizable).await?;
        let state = view.auth()?;
        if !state.enabled {
            return Err(Rejection::NotEnabled.into());
        }
        let revision = view.keys().revision();
        self.check_password(view, name, password).await?;
        match &self.parts().options.tokens {
            TokenKind::None => Err(Rejection::AuthenticationFailed.into()),
            TokenKind::Jwt(jwt) => {
                let token = jwt.sign(name, state.revision).ok_or(Error::VerifyOnly)?;
                Ok((token, revision))
            }
            TokenKind::Simple { .. } => self.give_token(name, state.revision).await,
        }
    }

    async fn check_password(&self, view: View, name: &str, password: &str) -> Result<(), Error> {
        let user = view.user(name)?;
        drop(view);
        if user.as_ref().is_some_and(auth::has_no_password) {
            return Err(Rejection::NoPasswordUser.into());
        }
        match self.0.passwords.is_right(password, user.map(|user| user.password)).await? {
            true => Ok(()),
            false => Err(Rejection::AuthenticationFailed.into()),
        }
    }

    async fn give_token(
        &self,
        name: &str,
        auth_revision: u64,
    ) -> Result<(String, Revision), Error> {
        let secret = simple::secret();
        let secret_digest = Bytes::copy_from_slice(&simple::digest(&secret));
        let give = Authenticate { name: name.to_owned(), secret_digest, auth_revision };
        match self.parts().proposer.command(Operation::Authenticate(give)).await? {
            (Reply::TokenGiven { index }, revision) => Ok((format!("{secret}.{index}"), revision)),
            _ => Err(Error::Stopped),
        }
    }

    /// Replaces the password in `request` with its hash.
    ///
    /// # Errors
    /// Fails if the password is too long.
    pub async fn hash_new(
        &self,
        mut request: AuthUserAddRequest,
    ) -> Result<AuthUserAddRequest, Error> {
        let password = std::mem::take(&mut request.password);
        if !request.options.as_ref().is_some_and(|options| options.no_password) {
            request.hashed_password = self.hash(password).await?;
        }
        Ok(request)
    }

    /// Replaces the password in `request` with its hash. As in etcd, the request may carry a hash
    /// instead.
    ///
    /// # Errors
    /// Fails if the password is too long.
    pub async fn hash_changed(
        &self,
        mut request: AuthUserChangePasswordRequest,
    ) -> Result<AuthUserChangePasswordRequest, Error> {
        let password = std::mem::take(&mut request.password);
        if !password.is_empty() {
            request.hashed_password = self.hash(password).await?;
        }
        Ok(request)
    }

    async fn hash(&self, password: String) -> Result<String, Error> {
        Ok(STANDARD.encode(self.0.passwords.hash(password).await?))
    }
}

impl Caller {
    fn asker(&self) -> Asker<'_> {
        Asker { user: &self.user, auth_revision: self.auth_revision }
    }
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Error {
        Error::Rejected(rejection.into())
    }
}

impl From<Denied> for Error {
    fn from(denied: Denied) -> Error {
        match denied {
            Denied::Rejected(rejection) => Error::Rejected(rejection),
            Denied::Storage(error) => Error::Storage(error),
        }
    }
}
