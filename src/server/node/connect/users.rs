//! The same users and roles on both sides. Only a snapshot tells the hashes of passwords.

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;

use super::{duty::Duty, trouble::Trouble};
use crate::{
    auth::{self, ROOT},
    node::Freshness,
    source::{self, Link},
    storage::off_thread,
};
use base::proto::{
    authpb::{Role, User},
    connect::mirror::Change,
    etcdserverpb::{
        AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
        AuthRoleGetRequest, AuthRoleGrantPermissionRequest, AuthRoleListRequest,
        AuthRoleRevokePermissionRequest, AuthStatusRequest, AuthUserAddRequest,
        AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGetRequest,
        AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest,
    },
};

impl Duty {
    /// Whether the source's users are those here. `None` where all but passwords is the same, and
    /// it is an etcd 3.4, which does not count changes for its clients.
    pub(super) async fn has_same_users(&self, link: &Link) -> Result<Option<bool>, Trouble> {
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

    pub(super) async fn pull_users(&self, link: &Link) -> Result<(), Trouble> {
        match self.has_same_users(link).await? {
            Some(false) => self.copy_users(link).await,
            Some(true) | None => Ok(()),
        }
    }

    pub(super) async fn copy_users(&self, link: &Link) -> Result<(), Trouble> {
        let received = self.receive(link).await?;
        self.progress.send_modify(|progress| progress.received_bytes = 0);
        let users = off_thread(move || received.users()).await?;
        Ok(self.mirror(Change::Users(users)).await?)
    }

    /// Whether the source has been given users as they are here.
    pub(super) fn are_pushed(&self, here: auth::table::State) -> bool {
        match self.progress.borrow().users_there {
            Some(there) => there == here,
            None => here.revision == self.begun.moved_at_auth,
        }
    }

    /// Gives the source the users and roles of this cluster, if they have changed.
    pub(super) async fn push_users(&self, link: &Link) -> Result<(), Trouble> {
        let (view, _) = self.now(Freshness::Any).await?;
        let (here, users, roles) = (view.auth()?, view.users()?, view.roles()?);
        drop(view);
        let was_enabled = match link.call(AuthStatusRequest {}).await {
            Err(error) if error.is_unimplemented() && self.are_pushed(here) => return Ok(()),
            Err(error) if error.is_unimplemented() => return Err(Trouble::UsersUntold),
            status => status?.enabled,
        };
        if was_enabled && !here.enabled {
            link.call(AuthDisableRequest {}).await?;
        }
        if !self.are_pushed(here) {
            push_all(link, users, roles).await?;
        }
        if here.enabled && !was_enabled {
            link.call(AuthEnableRequest {}).await?;
        }
        self.progress.send_modify(|progress| progress.users_there = Some(here));
        Ok(())
    }
}

async fn has_same_rights(
    link: &Link,
    users: Vec<User>,
    roles: Vec<Role>,
) -> Result<bool, source::Error> {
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

async fn push_all(link: &Link, users: Vec<User>, roles: Vec<Role>) -> Result<(), source::Error> {
    let mut other_roles = link.call(AuthRoleListRequest {}).await?.roles;
    for role in roles {
        let name = text(&role.name);
        if other_roles.extract_if(.., |other| *other == name).count() == 0 {
            link.call(AuthRoleAddRequest { name: name.clone() }).await?;
        }
        // What root may do is not a matter of permissions.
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

async fn push_permissions(link: &Link, name: String, role: Role) -> Result<(), source::Error> {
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

async fn push_user(link: &Link, user: User, is_there: bool) -> Result<(), source::Error> {
    let (name, hashed_password) = (text(&user.name), STANDARD.encode(&user.password));
    if !is_there {
        let (name, options, password) = (name.clone(), user.options, String::new());
        link.call(AuthUserAddRequest { name, password, options, hashed_password }).await?;
    } else if !auth::has_no_password(&user) {
        let (name, password) = (name.clone(), String::new());
        link.call(AuthUserChangePasswordRequest { name, password, hashed_password }).await?;
    }
    let there = link.call(AuthUserGetRequest { name: name.clone() }).await?.roles;
    for role in user.roles.clone() {
        if !there.contains(&role) {
            link.call(AuthUserGrantRoleRequest { user: name.clone(), role }).await?;
        }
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
