//! Preserves access to the source when syncing users would invalidate the configured login: its
//! password changes, it loses the root role, or auth is enabled while no login is configured.
//!
//! The leader then switches to a dedicated user that exists only on the source. The new password is
//! replicated before it is sent to the source, so any later leader can log in.

use bytes::Bytes;
use tracing::info;

use super::Duty;
use crate::{
    auth::ROOT,
    node::{Freshness, migration::error::Trouble},
    source_client::{Link, OWN_USER},
    storage::off_thread,
};
use base::proto::{
    authpb::User,
    command::command::Operation,
    connect::{ConnectionSet, Source},
    etcdserverpb::{AuthUserDeleteRequest, AuthUserGetRequest, AuthUserListRequest},
};

/// bcrypt's minimum. A password of 128 random bits needs no stretching.
const BCRYPT_COST: u32 = 4;

impl Duty {
    /// Switches to the dedicated user if syncing `users` would invalidate the login. `is_enabled`
    /// is whether the source has auth enabled.
    ///
    /// # Errors
    /// Fails with [`MigrationError::UsersChanging`] after switching; a new sync task continues with
    /// the new login.
    pub(crate) async fn secure_login(
        &self,
        link: &Link,
        is_enabled: bool,
        users: &[User],
    ) -> Result<(), Trouble> {
        if self.given.user == OWN_USER || self.keeps_login(link, is_enabled, users).await? {
            return Ok(());
        }
        self.now(Freshness::Linearizable).await?;
        let current = self.parts.connections.borrow().named(&self.begun.name).cloned();
        if let Some(mut connection) = current.filter(|it| it.source.as_ref() == Some(&*self.given))
        {
            connection.source = Some(Source {
                user: OWN_USER.to_owned(),
                password: format!("{:032x}", rand::random::<u128>()),
                fallback_user: self.given.user.clone(),
                fallback_password: self.given.password.clone(),
                ..(*self.given).clone()
            });
            info!(name = connection.name, user = OWN_USER, "adding user on source cluster");
            let set = ConnectionSet { connection: Some(connection), ..Default::default() };
            self.parts.proposer.command(Operation::ConnectionSet(Box::new(set))).await?;
        }
        Err(Trouble::UsersChange)
    }

    async fn keeps_login(
        &self,
        link: &Link,
        is_enabled: bool,
        users: &[User],
    ) -> Result<bool, Trouble> {
        let has_root = |roles: &[String]| roles.iter().any(|role| role == ROOT);
        let admin = |name: &str| users.iter().find(|it| it.name == name && has_root(&it.roles));
        if !self.given.user.is_empty() {
            let hash = admin(&self.given.user)
                .map(|it| String::from_utf8_lossy(&it.password).into_owned());
            let password = self.given.password.clone();
            return Ok(off_thread(move || {
                hash.is_some_and(|it| bcrypt::verify(password, &it).unwrap_or(false))
            })
            .await);
        }
        // Without a user, the client certificate could name any of the source's administrators.
        for name in link.call(AuthUserListRequest {}).await?.users {
            let is_demoted = name != OWN_USER && admin(&name).is_none();
            if is_demoted && has_root(&link.call(AuthUserGetRequest { name }).await?.roles) {
                return Ok(false);
            }
        }
        Ok(is_enabled)
    }

    /// Returns the dedicated user, if the source needs it in addition to the local users.
    pub(crate) fn own_user(&self) -> Option<User> {
        let password = (self.given.user == OWN_USER).then_some(&self.given.password)?;
        let hash = bcrypt::hash_with_result(password, BCRYPT_COST).ok()?;
        Some(User {
            name: Bytes::from_static(OWN_USER.as_bytes()),
            password: hash.format_for_version(bcrypt::Version::TwoA).into(),
            roles: vec![ROOT.to_owned()],
            options: None,
        })
    }

    /// Deletes the dedicated user after the connection is deleted. Returns a warning if that fails.
    pub(crate) async fn remove_own_user(&self) -> Option<String> {
        let link = self.source.current().filter(Link::is_verified);
        let remove = async {
            let link = link?;
            if link.call(AuthUserListRequest {}).await.ok()?.users.iter().any(|it| it == OWN_USER) {
                link.call(AuthUserDeleteRequest { name: OWN_USER.to_owned() }).await.ok()?;
            }
            Some(())
        };
        let stays = remove.await.is_none() && self.given.user == OWN_USER;
        stays.then(|| format!("{} still has the user {OWN_USER}; delete it there", self.begun.name))
    }
}
