//! The right of an open stream to go on reading, while users and roles change.
//!
//! A stream calls [`ReadAccess::recheck`] after it has read data and before it sends it. The cached
//! rules are invalidated before a change is written, so data that was written after a revocation is
//! checked against rules that include it. A token that merely expires ends no stream, as in etcd.

use std::{future::pending, sync::Arc};

use bytes::Bytes;
use futures::{
    StreamExt,
    stream::{self, BoxStream, SelectAll},
};

use super::{Authenticator, PresentedCredentials};
use crate::Error;
use orrery_state_machine::RulesVersion;
use orrery_tables::auth::{Access, AuthInfo, Rules, table};
use orrery_types::KeyRange;

/// The caller of a stream, as it was authenticated once.
pub struct ReadAccess {
    auth: Authenticator,
    /// Empty if the caller is anonymous, as all are while auth is disabled.
    user: String,
    /// The hash of the password with which the caller's token was obtained, if it has one.
    password: Option<Bytes>,
    checked: RulesVersion,
    /// `SelectAll` polls the channel only after it has woken the task. Polling it for each response
    /// would take a lock that all streams share.
    changes: SelectAll<BoxStream<'static, ()>>,
}

/// What the caller of a stream may read now.
pub struct Permissions<'a> {
    user: &'a str,
    rules: Arc<Rules>,
}

impl Authenticator {
    /// Authenticates the caller of a stream. The first [`ReadAccess::recheck`] reports a change.
    ///
    /// # Errors
    /// Fails if the token is invalid or the store cannot be read.
    pub async fn read_access(&self, creds: &PresentedCredentials) -> Result<ReadAccess, Error> {
        let mut changes = self.deps().changes.clone();
        changes.mark_unchanged();
        let changes = stream::unfold(changes, async |mut changes| {
            changes.changed().await.ok().map(|()| ((), changes))
        });
        let user = self.caller(creds).await?.user;
        let mut password = None;
        if creds.token.is_some() && !user.is_empty() {
            let (hash, position) = {
                let snapshot = self.deps().storage.snapshot();
                (table::user(&snapshot, &user)?.map(|user| user.password), snapshot.position()?)
            };
            password = Some(hash.ok_or(Error::InvalidToken)?);
            // If that is a new password, the tokens of the old one are revoked once it is applied.
            self.wait_applied(position.applied.map_or(0, |id| id.index)).await?;
            self.caller(creds).await?;
        }
        let checked = RulesVersion::default();
        let changes = stream::select_all([changes.boxed()]);
        Ok(ReadAccess { auth: self.clone(), user, password, checked, changes })
    }
}

impl ReadAccess {
    /// Resolves when users or roles may have changed. Cancel-safe.
    pub async fn changed(&mut self) {
        if self.changes.next().await.is_none() {
            pending().await
        }
    }

    /// Returns the caller's permissions, or `None` if they are those of the previous call.
    ///
    /// # Errors
    /// Fails with [`Error::InvalidToken`] if the caller must authenticate again, because it is
    /// anonymous, its user was deleted, or its password has changed.
    pub fn recheck(&mut self) -> Result<Option<Permissions<'_>>, Error> {
        let deps = self.auth.deps();
        if !deps.cache.has_changed(&mut self.checked) {
            return Ok(None);
        }
        let rules = self.auth.rules()?;
        if rules.state().enabled {
            let user = table::user(&deps.storage.snapshot(), &self.user)?;
            let hash = user.ok_or(Error::InvalidToken)?.password;
            if self.password.as_ref().is_some_and(|password| *password != hash) {
                return Err(Error::InvalidToken);
            }
        }
        Ok(Some(Permissions { user: &self.user, rules }))
    }
}

impl Permissions<'_> {
    /// # Errors
    /// Fails unless the caller may read every key of `range`.
    pub fn check(&self, range: &KeyRange) -> Result<(), Error> {
        let caller = AuthInfo { user: self.user, auth_revision: self.rules.state().revision };
        Ok(self.rules.check(caller, Access::Read, range)?)
    }
}
