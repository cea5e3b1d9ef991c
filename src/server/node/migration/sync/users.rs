//! Sync of users and roles between both sides. Password hashes are available only from a snapshot.

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;

use super::Duty;
use crate::{
    auth::{self, ROOT},
    etcd_format::Received,
    node::{Freshness, migration::error::Trouble},
    source_client::{self, Link, OWN_USER},
    storage::off_thread,
};
use base::proto::{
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

impl Duty {
    /// Returns whether the source's users match the local ones. Returns `None` for etcd 3.4, which
    /// does not expose its auth revision, if everything except the passwords is known to match.
    pub(crate) async fn has_same_users(&self, link: &Link) -> Result<Option<bool>, Trouble> {
        let (view, _) = self.now(Freshness::Any).await?;
        match link.call(AuthStatusRequest {}).await {
            Err(error) if error.is_unimplemented() => {}
            status => {
                let (status, here) = (status?, view.auth()?);
                let there = (status.enabled, status.auth_revision.max(1));
                return Ok(Some(there == (here.enabled, here.revision.max(1))));
            }
        }
        let (users, roles) = (view.users()?, view.roles()?);
        drop(view);
        let has_any = !users.is_empty() || !roles.is_empty();
        let has_same = has_same_rights(link, users, roles).await?;
        Ok(if has_same && has_any { None } else { Some(has_same) })
    }

    /// Returns whether the source is known to lack auth changes that this cluster has.
    pub(crate) async fn has_older_users(&self, link: &Link) -> Result<bool, Trouble> {
        let here = self.now(Freshness::Any).await?.0.auth()?;
        match link.call(AuthStatusRequest {}).await {
            Err(error) if error.is_unimplemented() => Ok(self.has_new_log(link).await?
                == Some(true)
                && self.has_same_users(link).await? == Some(false)),
            // Disabling auth increments the auth revision, but enabling it does not.
            status => Ok(status
                .map(|it| (it.auth_revision.max(1), it.enabled) < (here.revision, here.enabled))?),
        }
    }

    pub(crate) async fn pull_users(&self, link: &Link) -> Result<(), Trouble> {
        match self.has_same_users(link).await? {
            Some(false) => self.copy_users(link).await,
            Some(true) | None => Ok(()),
        }
    }

    pub(crate) async fn copy_users(&self, link: &Link) -> Result<(), Trouble> {
        let received = self.receive(link).await?;
        self.progress.send_modify(|progress| progress.received_bytes = 0);
        let users = off_thread(move || users_of(&received)).await?;
        Ok(self.mirror(Change::Users(users)).await?)
    }

    /// Returns whether the auth state `local` has been pushed to the source.
    pub(crate) fn are_pushed(&self, here: auth::table::State) -> bool {
        self.progress.borrow().users_there == Some(here)
    }

    /// Pushes the local users and roles unless the source's auth revision shows that it has them.
    /// Direct changes on the source are overwritten only with `force`.
    pub(crate) async fn push_users(&self, link: &Link, force: bool) -> Result<(), Trouble> {
        let _alone = self.locks.users.lock().await;
        let (view, _) = self.now(Freshness::Any).await?;
        let (here, users, roles) = (view.auth()?, view.users()?, view.roles()?);
        drop(view);
        match link.call(AuthStatusRequest {}).await {
            Err(error) if error.is_unimplemented() => {
                let is_same = here.revision == self.begun.moved_at_auth
                    && (self.are_pushed(here) || has_same_rights(link, users, roles).await?);
                if !is_same {
                    return Err(Trouble::UsersUntold);
                }
            }
            status => {
                let status = status?;
                let there =
                    auth::table::State { enabled: status.enabled, revision: status.auth_revision };
                Box::pin(self.push_changes(link, [here, there], (users, roles), force)).await?;
            }
        }
        self.progress.send_modify(|it| (it.users_there, it.foreign_users) = (Some(here), None));
        Ok(())
    }

    async fn push_changes(
        &self,
        link: &Link,
        [here, there]: [auth::table::State; 2],
        (mut users, roles): (Vec<User>, Vec<Role>),
        force: bool,
    ) -> Result<(), Trouble> {
        let (epoch, moved_at) = (self.begun.epoch, self.begun.moved_at_auth.max(1));
        let mut now =
            PushedUsers { epoch, here: here.revision.max(1), there: there.revision.max(1) };
        let pushed = self.notes().users.filter(|pushed| pushed.epoch == epoch);
        if !force && pushed.is_some_and(|pushed| now.there > pushed.there) {
            let why =
                format!("users or roles were changed at {} after the cutover", self.begun.name);
            self.progress.send_modify(|progress| progress.foreign_users = Some(why.clone()));
            return Err(Trouble::Overwrites(why));
        }
        let is_changed =
            now != pushed.unwrap_or(PushedUsers { epoch, here: moved_at, there: moved_at });
        if is_changed || here.enabled != there.enabled {
            if here.enabled {
                self.secure_login(link, there.enabled, &users).await?;
            }
            // The next leader must not mistake a partial push for direct changes.
            self.change_notes(|notes| notes.users = None).await?;
            if there.enabled && !here.enabled {
                link.call(AuthDisableRequest {}).await?;
            }
            users.retain(|user| user.name != OWN_USER);
            push_all(link, self.own_user().into_iter().chain(users).collect(), roles).await?;
            if here.enabled && !there.enabled {
                link.call(AuthEnableRequest {}).await?;
            }
            now.there = link.call(AuthStatusRequest {}).await?.auth_revision.max(1);
        }
        self.change_notes(|notes| notes.users = Some(now)).await
    }
}

/// Returns the users and roles of a snapshot, without the dedicated migration user.
pub(crate) fn users_of(snapshot: &Received) -> Result<MirroredUsers, Trouble> {
    let mut all = snapshot.users()?;
    all.users.retain(|user| user.name != OWN_USER);
    Ok(all)
}

async fn has_same_rights(
    link: &Link,
    users: Vec<User>,
    roles: Vec<Role>,
) -> Result<bool, source_client::Error> {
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
    for (role, here) in role_names.into_iter().zip(roles) {
        if role != ROOT && link.call(AuthRoleGetRequest { role }).await?.perm != here.key_permission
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
) -> Result<(), source_client::Error> {
    let mut other_roles = link.call(AuthRoleListRequest {}).await?.roles;
    for role in roles {
        let name = text(&role.name);
        if other_roles.extract_if(.., |other| *other == name).count() == 0 {
            link.call(AuthRoleAddRequest { name: name.clone() }).await?;
        }
        // The root role needs no permissions.
        if name != ROOT {
            push_permissions(link, name, role).await?;
        }
    }
    let mut other_users = link.call(AuthUserListRequest {}).await?.users;
    for user in users {
        let name = text(&user.name);
        let is_there = other_users.extract_if(.., |other| *other == name).count() > 0;
        push_user(link, user, is_there).await?;
    }
    for name in other_users {
        link.call(AuthUserDeleteRequest { name }).await?;
    }
    for role in other_roles {
        link.call(AuthRoleDeleteRequest { role }).await?;
    }
    Ok(())
}

async fn push_permissions(
    link: &Link,
    name: String,
    role: Role,
) -> Result<(), source_client::Error> {
    let there = link.call(AuthRoleGetRequest { role: name.clone() }).await?.perm;
    for extra in there.clone() {
        if !role.key_permission.contains(&extra) {
            let (role, key, range_end) = (name.clone(), extra.key, extra.range_end);
            link.call(AuthRoleRevokePermissionRequest { role, key, range_end }).await?;
        }
    }
    for missing in role.key_permission {
        if !there.contains(&missing) {
            let grant = AuthRoleGrantPermissionRequest { name: name.clone(), perm: Some(missing) };
            link.call(grant).await?;
        }
    }
    Ok(())
}

async fn push_user(link: &Link, user: User, is_there: bool) -> Result<(), source_client::Error> {
    let name = text(&user.name);
    if !is_there {
        // UserAdd in etcd ignores a hash and would set an empty password, so use a random one.
        let (name, password) = (name.clone(), format!("{:032x}", rand::random::<u128>()));
        link.call(AuthUserAddRequest {
            name,
            password,
            options: user.options,
            ..Default::default()
        })
        .await?;
    }
    let there = link.call(AuthUserGetRequest { name: name.clone() }).await?.roles;
    for role in user.roles.clone() {
        if !there.contains(&role) {
            link.call(AuthUserGrantRoleRequest { user: name.clone(), role }).await?;
        }
    }
    // Set the password after the roles, so that the migration user never logs in without them.
    if !auth::has_no_password(&user) {
        let (name, hashed_password) = (name.clone(), STANDARD.encode(&user.password));
        link.call(AuthUserChangePasswordRequest { name, hashed_password, ..Default::default() })
            .await?;
    }
    for role in there {
        if !user.roles.contains(&role) {
            link.call(AuthUserRevokeRoleRequest { name: name.clone(), role }).await?;
        }
    }
    Ok(())
}

fn text(name: &Bytes) -> String {
    String::from_utf8_lossy(name).into_owned()
}
