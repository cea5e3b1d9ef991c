//! Sync of users and roles between both sides. Password hashes are available only from a snapshot.

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;

use super::{Result, SyncTask};
use crate::error::MigrationError;
use orrery_etcd_format::SourceSnapshot;
use orrery_proto::{
    authpb::{Role, User},
    connect::{MirroredUsers, PushedUsers, mirror::Change},
    etcdserverpb::{
        AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
        AuthRoleGetRequest, AuthRoleGrantPermissionRequest, AuthRoleListRequest,
        AuthRoleRevokePermissionRequest, AuthStatusRequest, AuthUserAddRequest,
        AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGetRequest,
        AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest,
    },
};
use orrery_requests::Freshness;
use orrery_source_client::{Link, MIGRATION_USER};
use orrery_storage::off_thread;
use orrery_tables::auth::{self, ROOT};

/// Keeps the users and roles of both sides equal.
#[derive(Clone, Copy)]
pub(crate) struct UserSync<'a> {
    pub(crate) task: &'a SyncTask,
}

impl SyncTask {
    pub(crate) fn user_sync(&self) -> UserSync<'_> {
        UserSync { task: self }
    }
}

impl UserSync<'_> {
    /// Returns whether the source's users match the local ones. Returns `None` for etcd 3.4, which
    /// does not expose its auth revision, if everything except the passwords is known to match.
    pub(crate) async fn has_same_users(self, link: &Link) -> Result<Option<bool>> {
        let (view, _) = self.task.state(Freshness::Any).await?;
        match link.call(AuthStatusRequest {}).await {
            Err(error) if error.is_unimplemented() => {}
            status => {
                let status = status?;
                let local = view.auth()?;
                let remote = (status.enabled, status.auth_revision.max(1));
                return Ok(Some(remote == (local.enabled, local.revision.max(1))));
            }
        }
        let users = view.users()?;
        let roles = view.roles()?;
        drop(view);
        let has_any = !users.is_empty() || !roles.is_empty();
        let has_same = same_permissions(link, users, roles).await?;
        Ok(if has_same && has_any { None } else { Some(has_same) })
    }

    /// Returns whether the source is known to lack auth changes that this cluster has.
    pub(crate) async fn has_older_users(self, link: &Link) -> Result<bool> {
        let local = self.task.state(Freshness::Any).await?.0.auth()?;
        match link.call(AuthStatusRequest {}).await {
            Err(error) if error.is_unimplemented() => {
                Ok(self.task.recorder().has_new_log(link).await? == Some(true)
                    && self.has_same_users(link).await? == Some(false))
            }
            // Disabling auth increments the auth revision, but enabling it does not.
            status => Ok(status
                .map(|s| (s.auth_revision.max(1), s.enabled) < (local.revision, local.enabled))?),
        }
    }

    pub(crate) async fn pull_users(self, link: &Link) -> Result<()> {
        match self.has_same_users(link).await? {
            Some(false) => self.copy_users(link).await,
            Some(true) | None => Ok(()),
        }
    }

    pub(crate) async fn copy_users(self, link: &Link) -> Result<()> {
        let snapshot = self.task.copier().download(link).await?;
        self.task.progress.send_modify(|progress| progress.copy.received_bytes = 0);
        let users = off_thread(move || users_of(&snapshot)).await?;
        Ok(self.task.mirror(Change::Users(users)).await?)
    }

    /// Returns whether the auth state `local` has been pushed to the source.
    pub(crate) fn is_auth_pushed(self, local: auth::table::State) -> bool {
        self.task.progress.borrow().reverse.pushed_users == Some(local)
    }

    /// Pushes the local users and roles unless the source's auth revision shows that it has them.
    /// Direct changes on the source are overwritten only with `force`.
    pub(crate) async fn push_users(self, link: &Link, force: bool) -> Result<()> {
        let _guard = self.task.locks.users.lock().await;
        let (view, _) = self.task.state(Freshness::Any).await?;
        let local = view.auth()?;
        let users = view.users()?;
        let roles = view.roles()?;
        drop(view);
        match link.call(AuthStatusRequest {}).await {
            Err(error) if error.is_unimplemented() => {
                let is_same = local.revision == self.task.standby.moved_at_auth
                    && (self.is_auth_pushed(local) || same_permissions(link, users, roles).await?);
                if !is_same {
                    return Err(MigrationError::HashesUnsupported);
                }
            }
            status => {
                let status = status?;
                let remote =
                    auth::table::State { enabled: status.enabled, revision: status.auth_revision };
                Box::pin(self.push_changes(link, [local, remote], users, roles, force)).await?;
            }
        }
        self.task
            .progress
            .send_modify(|p| (p.reverse.pushed_users, p.late.users) = (Some(local), None));
        Ok(())
    }

    async fn push_changes(
        self,
        link: &Link,
        [local, remote]: [auth::table::State; 2],
        mut users: Vec<User>,
        roles: Vec<Role>,
        force: bool,
    ) -> Result<()> {
        let epoch = self.task.standby.epoch;
        let moved_at = self.task.standby.moved_at_auth.max(1);
        let mut current =
            PushedUsers { epoch, local: local.revision.max(1), source: remote.revision.max(1) };
        let pushed = self.task.recorder().records().users.filter(|pushed| pushed.epoch == epoch);
        if !force && pushed.is_some_and(|pushed| current.source > pushed.source) {
            let msg = format!(
                "users or roles were changed at {} after the cutover",
                self.task.standby.name
            );
            self.task.progress.send_modify(|progress| progress.late.users = Some(msg.clone()));
            return Err(MigrationError::Conflict(msg));
        }
        let is_changed =
            current != pushed.unwrap_or(PushedUsers { epoch, local: moved_at, source: moved_at });
        if is_changed || local.enabled != remote.enabled {
            if local.enabled {
                self.secure_login(link, remote.enabled, &users).await?;
            }
            // The next leader must not mistake a partial push for direct changes.
            self.task.recorder().update_records(|records| records.users = None).await?;
            if remote.enabled && !local.enabled {
                link.call(AuthDisableRequest {}).await?;
            }
            users.retain(|user| user.name != MIGRATION_USER);
            push_all(link, self.migration_user().into_iter().chain(users).collect(), roles).await?;
            if local.enabled && !remote.enabled {
                link.call(AuthEnableRequest {}).await?;
            }
            current.source = link.call(AuthStatusRequest {}).await?.auth_revision.max(1);
        }
        self.task.recorder().update_records(|records| records.users = Some(current)).await
    }
}

/// Returns the users and roles of a snapshot, without the dedicated migration user.
pub(crate) fn users_of(snapshot: &SourceSnapshot) -> Result<MirroredUsers> {
    let mut all = snapshot.users()?;
    all.users.retain(|user| user.name != MIGRATION_USER);
    Ok(all)
}

async fn same_permissions(
    link: &Link,
    users: Vec<User>,
    roles: Vec<Role>,
) -> Result<bool, orrery_source_client::Error> {
    let user_names: Vec<_> = users.iter().map(|user| text(&user.name)).collect();
    let role_names: Vec<_> = roles.iter().map(|role| text(&role.name)).collect();
    if link.call(AuthUserListRequest {}).await?.users != user_names
        || link.call(AuthRoleListRequest {}).await?.roles != role_names
    {
        return Ok(false);
    }
    for (name, user) in user_names.into_iter().zip(users) {
        if link.call(AuthUserGetRequest { name }).await?.roles != user.roles {
            return Ok(false);
        }
    }
    for (role, local) in role_names.into_iter().zip(roles) {
        if role != ROOT
            && link.call(AuthRoleGetRequest { role }).await?.perm != local.key_permission
        {
            return Ok(false);
        }
    }
    Ok(true)
}

async fn push_all(
    link: &Link,
    users: Vec<User>,
    roles: Vec<Role>,
) -> Result<(), orrery_source_client::Error> {
    let mut extra_roles = link.call(AuthRoleListRequest {}).await?.roles;
    for role in roles {
        let name = text(&role.name);
        if extra_roles.extract_if(.., |other| *other == name).count() == 0 {
            link.call(AuthRoleAddRequest { name: name.clone() }).await?;
        }
        // The root role needs no permissions.
        if name != ROOT {
            push_permissions(link, name, role).await?;
        }
    }
    let mut extra_users = link.call(AuthUserListRequest {}).await?.users;
    for user in users {
        let name = text(&user.name);
        let exists = extra_users.extract_if(.., |other| *other == name).count() > 0;
        push_user(link, user, exists).await?;
    }
    for name in extra_users {
        link.call(AuthUserDeleteRequest { name }).await?;
    }
    for role in extra_roles {
        link.call(AuthRoleDeleteRequest { role }).await?;
    }
    Ok(())
}

async fn push_permissions(
    link: &Link,
    name: String,
    role: Role,
) -> Result<(), orrery_source_client::Error> {
    let remote = link.call(AuthRoleGetRequest { role: name.clone() }).await?.perm;
    for extra in remote.clone() {
        if !role.key_permission.contains(&extra) {
            let role = name.clone();
            let key = extra.key;
            let range_end = extra.range_end;
            link.call(AuthRoleRevokePermissionRequest { role, key, range_end }).await?;
        }
    }
    for missing in role.key_permission {
        if !remote.contains(&missing) {
            let grant = AuthRoleGrantPermissionRequest { name: name.clone(), perm: Some(missing) };
            link.call(grant).await?;
        }
    }
    Ok(())
}

async fn push_user(
    link: &Link,
    user: User,
    exists: bool,
) -> Result<(), orrery_source_client::Error> {
    let name = text(&user.name);
    if !exists {
        // UserAdd in etcd ignores a hash and would set an empty password, so use a random one.
        let name = name.clone();
        let password = format!("{:032x}", rand::random::<u128>());
        let options = user.options;
        link.call(AuthUserAddRequest { name, password, options, ..Default::default() }).await?;
    }
    let remote = link.call(AuthUserGetRequest { name: name.clone() }).await?.roles;
    for role in user.roles.clone() {
        if !remote.contains(&role) {
            link.call(AuthUserGrantRoleRequest { user: name.clone(), role }).await?;
        }
    }
    // Set the password after the roles, so that the migration user never logs in without them.
    if !auth::has_no_password(&user) {
        let name = name.clone();
        let hashed_password = STANDARD.encode(&user.password);
        link.call(AuthUserChangePasswordRequest { name, hashed_password, ..Default::default() })
            .await?;
    }
    for role in remote {
        if !user.roles.contains(&role) {
            link.call(AuthUserRevokeRoleRequest { name: name.clone(), role }).await?;
        }
    }
    Ok(())
}

fn text(name: &Bytes) -> String {
    String::from_utf8_lossy(name).into_owned()
}
