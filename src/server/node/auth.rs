//! Which user a caller is, and what it may do now: passwords, tokens and certificates.
//!
//! Everything that costs time or needs a clock or a secret happens here, before a command is
//! proposed: hashing a password takes some fifty milliseconds, on a thread of its own.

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

/// Time between checks whether this member has applied the entry that gave a token.
const TOKEN_POLL: Duration = Duration::from_millis(5);

/// The credentials that a caller shows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Who {
    pub token: Option<String>,
    /// The name in a certificate that has been verified; empty if it has none.
    pub common_name: Option<Arc<str>>,
    /// The same also where it authenticates nobody, as at the JSON gateway. It selects the tenant.
    pub certificate: Option<Arc<str>>,
    /// The client's end of the connection, if the listener knows it.
    pub address: Option<SocketAddr>,
}

/// What a caller must be for a call to be allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// Any caller, but a token that it shows must be valid.
    Anybody,
    User,
    /// By this member's rules.
    Root,
    /// By a quorum's rules: for what is not judged again when it is applied.
    CurrentRoot,
}

/// Knows callers by their credentials. Clones share everything.
#[derive(Clone)]
pub struct Credentials(Arc<Shared>);

struct Shared {
    parts: Parts,
    passwords: Passwords,
}

/// What credentials are checked with.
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
    /// The member itself, and its incarnation.
    pub(crate) own: (MemberId, u64),
}

/// An authenticated user.
struct Known {
    user: String,
    /// When it authenticated, as its token says; `None` for a user that is checked afresh each
    /// time.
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

    /// In whose name a command is proposed: no user's while authentication is off.
    ///
    /// # Errors
    /// The token is not valid, or the store can't be read.
    pub(super) async fn caller(&self, who: &Who) -> Result<Caller, Error> {
        let Parts { in_force, storage, .. } = self.parts();
        if !in_force.now(storage)?.state().enabled {
            return Ok(Caller::default());
        }
        let Some(known) = self.known(who).await? else { return Ok(Caller::default()) };
        // Read only now: a token may have had to wait until this member had applied more.
        let now = in_force.now(storage)?.state().revision;
        Ok(Caller { auth_revision: known.auth_revision.unwrap_or(now), user: known.user })
    }

    /// Whether a caller may do what concerns no key, by the rules as this member has them now.
    ///
    /// # Errors
    /// It may not, the token is not valid, or the store can't be read.
    pub(super) async fn require(&self, who: &Who, standing: Standing) -> Result<(), Error> {
        match standing {
            Standing::Anybody | Standing::User => {}
            Standing::Root => self.introduced_in_time().await?,
            Standing::CurrentRoot => self.until_current().await?,
        }
        self.judge(who, standing).await
    }

    /// The same, without first waiting until this member has learned the rules.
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

    /// A member that has just joined knows no users, although there may be some. It knows them once
    /// it has applied its own introduction, which stands in the log behind all that was there
    /// before.
    async fn until_introduced(&self) -> Result<(), Error> {
        let Parts { members, own: (id, incarnation), .. } = self.parts();
        let mut members = members.clone();
        // A member that is removed while it has to stay still knows them.
        let knows = |members: &Members| {
            let removed = members.removed(*id).and_then(|row| row.incarnation);
            members.knows(*id, *incarnation) || removed == Some(*incarnation)
        };
        let introduced = members.wait_for(|members| knows(members));
        introduced.await.map(drop).map_err(|_| Error::Stopped)
    }

    /// The same within the time limit of a call.
    async fn introduced_in_time(&self) -> Result<(), Error> {
        let introduced = tokio::time::timeout(self.parts().timeout, self.until_introduced());
        introduced.await.map_err(|_| Error::Timeout)?
    }

    /// A member that was away may not know yet of users, or of a user that is no longer root.
    async fn until_current(&self) -> Result<(), Error> {
        self.introduced_in_time().await?;
        self.parts().reader.reach(Freshness::Linearizable, None).await
    }

    /// Whether a caller that forces a change is root: by a quorum's rules or, while there is no
    /// leader, by this member's.
    ///
    /// # Errors
    /// See [`Credentials::require_root`].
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

    /// Whether a caller is root: as in [`Credentials::require`] or, if a name is given, by the name
    /// and its password as this member has it. Without a leader no tokens are given.
    ///
    /// # Errors
    /// It is not, the password is wrong, or the store can't be read.
    pub(super) async fn require_root(
        &self,
        who: &Who,
        name: &str,
        password: &str,
    ) -> Result<(), Error> {
        let Parts { in_force, storage, reader, .. } = self.parts();
        if name.is_empty() || !in_force.now(storage)?.state().enabled {
            // Where a majority is lost, no other member can tell this one more than it knows.
            return self.judge(who, Standing::Root).await;
        }
        self.check_password(reader.view(Freshness::Any).await?, name, password).await?;
        let rules = in_force.now(storage)?;
        Ok(rules.check_root(Asker { user: name, auth_revision: rules.state().revision })?)
    }

    /// Whether a caller may watch a range from now on.
    ///
    /// # Errors
    /// It may not, the token is not valid, or the store can't be read.
    pub(super) async fn may_watch(&self, who: &Who, range: &KeyRange) -> Result<(), Error> {
        // The right is not checked again while the watch lasts.
        self.until_introduced().await?;
        let Parts { in_force, storage, .. } = self.parts();
        if !in_force.now(storage)?.state().enabled {
            return Ok(());
        }
        let caller = self.caller(who).await?;
        Ok(in_force.now(storage)?.check(caller.asker(), Access::Read, range)?)
    }

    /// Whether a caller may read something from a view, by the rules of that very view.
    ///
    /// # Errors
    /// It may not, the token is not valid, or the store can't be read.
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

    /// Whether the permissions that this member has now allow something.
    pub(super) fn allows_now(
        &self,
        caller: &Caller,
        may: impl FnOnce(Judge<'_>) -> Result<(), Denied>,
    ) -> Result<bool, Error> {
        let Parts { in_force, storage, .. } = self.parts();
        Ok(may(Judge::new(&*in_force.now(storage)?, caller.asker(), &storage.snapshot())).is_ok())
    }

    /// Whether no user or role has changed since the caller was authenticated.
    pub(super) fn is_current(&self, caller: &Caller) -> Result<bool, Error> {
        let state = self.parts().in_force.now(&self.parts().storage)?.state();
        Ok(!state.enabled || state.revision == caller.auth_revision)
    }

    /// Whether a caller may have a command carried out elsewhere, by the rules of a view.
    pub(crate) fn check_command(
        &self,
        caller: &Caller,
        view: &View,
        operation: &Operation,
    ) -> Result<(), Error> {
        let rules = self.parts().in_force.of(view)?.filter(|rules| rules.state().enabled);
        Ok(rules.map_or(Ok(()), |rules| view.judge(&rules, caller.asker()).command(operation))?)
    }

    /// Whether authentication is enabled, as this member has it.
    ///
    /// # Errors
    /// The store can't be read.
    pub fn is_enabled(&self) -> Result<bool, Error> {
        Ok(self.parts().in_force.now(&self.parts().storage)?.state().enabled)
    }

    /// `None` without credentials. Called only while authentication is enabled.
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

    /// Returns when this member has applied the entry that gave a token, so that a token is good
    /// at every member as soon as it is given.
    async fn applied(&self, index: u64) -> Result<(), Error> {
        let deadline = Instant::now() + self.timeout();
        // An invented token may name an index that never comes; nothing must be left behind then.
        while self.parts().raft.applied().index() < index {
            if Instant::now() >= deadline {
                return Err(Error::InvalidToken);
            }
            sleep(TOKEN_POLL).await;
        }
        Ok(())
    }

    /// A token for a user with this password, and the revision of the key space.
    ///
    /// # Errors
    /// Authentication is off, there is no such user, or the password is wrong.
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
                // Something was changed while the password was checked: it is checked again.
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

    /// The request with the password's hash in place of the password.
    ///
    /// # Errors
    /// The password is too long.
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

    /// The same. As in etcd a request may bring a hash instead of a password.
    ///
    /// # Errors
    /// The password is too long.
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
