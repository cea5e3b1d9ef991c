//! Preserves access to the source when syncing users would invalidate the configured login: its
//! password changes, it loses the root role, or auth is enabled while no login is configured.
//!
//! The leader then switches to a dedicated user that exists only on the source. The new password is
//! replicated before it is sent to the source, so any later leader can log in.

use bytes::Bytes;
use tracing::info;

use super::Result;
use super::users::UserSync;
use crate::error::MigrationError;
use orrery_proto::{
    authpb::User,
    command::command::Operation,
    connect::{ConnectionSet, Source},
    etcdserverpb::{AuthUserDeleteRequest, AuthUserGetRequest, AuthUserListRequest},
};
use orrery_requests::Freshness;
use orrery_source_client::{Link, MIGRATION_USER};
use orrery_storage::off_thread;
use orrery_tables::auth::ROOT;

/// bcrypt's minimum. A password of 128 random bits needs no stretching.
const BCRYPT_COST: u32 = 4;

impl UserSync<'_> {
    /// Switches to the dedicated user if syncing `users` would invalidate the login. `is_enabled`
    /// is whether the source has auth enabled.
    ///
    /// # Errors
    /// Fails with [`MigrationError::UsersChanging`] after switching; a new sync task continues with
    /// the new login.
    pub(crate) async fn secure_login(
        self,
        link: &Link,
        is_enabled: bool,
        users: &[User],
    ) -> Result<()> {
        if self.task.config.user == MIGRATION_USER
            || self.login_survives(link, is_enabled, users).await?
        {
            return Ok(());
        }
        self.task.state(Freshness::Linearizable).await?;
        let current = self.task.deps.connections.borrow().get(&self.task.standby.name).cloned();
        if let Some(mut connection) =
            current.filter(|c| c.source.as_ref() == Some(&*self.task.config))
        {
            connection.source = Some(Source {
                user: MIGRATION_USER.to_owned(),
                password: format!("{:032x}", rand::random::<u128>()),
                fallback_user: self.task.config.user.clone(),
                fallback_password: self.task.config.password.clone(),
                ..(*self.task.config).clone()
            });
            info!(name = connection.name, user = MIGRATION_USER, "adding user on source cluster");
            let set = ConnectionSet { connection: Some(connection), ..Default::default() };
            self.task.deps.proposer.command(Operation::ConnectionSet(Box::new(set))).await?;
        }
        Err(MigrationError::UsersChanging)
    }

    async fn login_survives(self, link: &Link, is_enabled: bool, users: &[User]) -> Result<bool> {
        let has_root = |roles: &[String]| roles.iter().any(|role| role == ROOT);
        let admin = |name: &str| users.iter().find(|u| u.name == name && has_root(&u.roles));
        if !self.task.config.user.is_empty() {
            let hash = admin(&self.task.config.user)
                .map(|u| String::from_utf8_lossy(&u.password).into_owned());
            let password = self.task.config.password.clone();
            let verify =
                move || hash.is_some_and(|h| bcrypt::verify(password, &h).unwrap_or(false));
            return Ok(off_thread(verify).await);
        }
        // Without a user, the client certificate could name any of the source's administrators.
        for name in link.call(AuthUserListRequest {}).await?.users {
            let is_demoted = name != MIGRATION_USER && admin(&name).is_none();
            if is_demoted && has_root(&link.call(AuthUserGetRequest { name }).await?.roles) {
                return Ok(false);
            }
        }
        Ok(is_enabled)
    }

    /// Returns the dedicated user, if the source needs it in addition to the local users.
    pub(crate) fn migration_user(self) -> Option<User> {
        let password =
            (self.task.config.user == MIGRATION_USER).then_some(&self.task.config.password)?;
        let hash = bcrypt::hash_with_result(password, BCRYPT_COST).ok()?;
        Some(User {
            name: Bytes::from_static(MIGRATION_USER.as_bytes()),
            password: hash.format_for_version(bcrypt::Version::TwoA).into(),
            roles: vec![ROOT.to_owned()],
            options: None,
        })
    }

    /// Deletes the dedicated user after the connection is deleted. Returns a warning if that fails.
    pub(crate) async fn remove_migration_user(self) -> Option<String> {
        let link = self.task.source.current().filter(Link::is_verified);
        let remove = async {
            let link = link?;
            let users = link.call(AuthUserListRequest {}).await.ok()?.users;
            if users.iter().any(|u| u == MIGRATION_USER) {
                link.call(AuthUserDeleteRequest { name: MIGRATION_USER.to_owned() }).await.ok()?;
            }
            Some(())
        };
        let remains = remove.await.is_none() && self.task.config.user == MIGRATION_USER;
        remains.then(|| {
            format!(
                "{} still has the user {MIGRATION_USER}; delete it there",
                self.task.standby.name
            )
        })
    }
}
