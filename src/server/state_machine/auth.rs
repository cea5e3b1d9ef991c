//! Auth commands: users, roles, permissions, and enabling or disabling authentication.
//!
//! As in etcd, every change except AuthEnable increments the auth revision.

use std::sync::Arc;

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;

use super::{
    Failure, Reply,
    apply::Effects,
    command::{About, Replicated, Right, Space, State},
};
use crate::{
    auth::{Change, ROOT, Rejection, Rules, has_no_password, table},
    storage::Rows,
};
use base::{
    proto::{
        authpb::{Permission, Role, User, UserAddOptions},
        command::Authenticate,
        etcdserverpb::{
            AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
            AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
            AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGrantRoleRequest,
            AuthUserRevokeRoleRequest,
        },
    },
    types::RequestKind,
};

impl State<'_, '_> {
    fn enabled(&self) -> bool {
        self.rules.state().enabled
    }

    /// Increments the auth revision and reloads the rules.
    fn change_rules(self, changes: Vec<Change>) -> Result<Effects, Failure> {
        let table::State { enabled, revision } = self.rules.state();
        table::State { enabled, revision: revision + 1 }.put(self.batch);
        self.refresh_rules(changes)
    }

    fn refresh_rules(self, auth: Vec<Change>) -> Result<Effects, Failure> {
        *self.rules = Arc::new(Rules::read(self.batch)?);
        Ok(Effects { auth, ..Effects::done() })
    }
}

impl Replicated for AuthEnableRequest {
    const ABOUT: About = About::users(RequestKind::AuthEnable);

    fn carry_out(self, state: State<'_, '_>) -> Result<Effects, Failure> {
        if state.enabled() {
            return Ok(Effects::done());
        }
        let root = table::user(state.batch, ROOT)?.ok_or(Rejection::RootUserNotFound)?;
        if !root.roles.iter().any(|role| role == ROOT) {
            return Err(Rejection::RootRoleNotGranted.into());
        }
        table::State { enabled: true, ..state.rules.state() }.put(state.batch);
        state.refresh_rules(vec![Change::Enabled])
    }
}

impl Replicated for AuthDisableRequest {
    const ABOUT: About = About::users(RequestKind::AuthDisable);

    fn carry_out(self, state: State<'_, '_>) -> Result<Effects, Failure> {
        if !state.enabled() {
            return Ok(Effects::done());
        }
        let revision = state.rules.state().revision + 1;
        table::State { enabled: false, revision }.put(state.batch);
        state.refresh_rules(vec![Change::Disabled])
    }
}

/// The proposer has verified the password at `auth_revision`, which must still be current.
impl Replicated for Authenticate {
    const ABOUT: About = About::store(RequestKind::Authenticate, Space::Outside, Right::Judged);

    fn carry_out(self, state: State<'_, '_>) -> Result<Effects, Failure> {
        let Authenticate { name, secret_digest, auth_revision } = self;
        if !state.enabled() {
            return Err(Rejection::NotEnabled.into());
        }
        if auth_revision != state.rules.state().revision {
            return Err(Rejection::OldRevision.into());
        }
        let user = table::user(state.batch, &name)?.ok_or(Rejection::AuthenticationFailed)?;
        if has_no_password(&user) {
            return Err(Rejection::AuthenticationFailed.into());
        }
        let given = Change::TokenGiven { user: name, secret_digest, index: state.index };
        Ok(Effects {
            reply: Reply::TokenGiven { index: state.index },
            auth: vec![given],
            ..Effects::done()
        })
    }
}

impl Replicated for AuthUserAddRequest {
    const ABOUT: About = About::users(RequestKind::AuthUserAdd);

    fn carry_out(self, state: State<'_, '_>) -> Result<Effects, Failure> {
        if self.name.is_empty() {
            return Err(Rejection::UserEmpty.into());
        }
        if table::user(state.batch, &self.name)?.is_some() {
            return Err(Rejection::UserExists.into());
        }
        let options = self.options.unwrap_or(UserAddOptions { no_password: false });
        let password = match options.no_password {
            true => Bytes::new(),
            false => password(&self.hashed_password)?,
        };
        let user =
            User { name: self.name.into(), password, roles: Vec::new(), options: Some(options) };
        table::put_user(state.batch, &user);
        state.change_rules(Vec::new())
    }
}

impl Replicated for AuthUserDeleteRequest {
    const ABOUT: About = About::users(RequestKind::AuthUserDelete);

    fn carry_out(self, state: State<'_, '_>) -> Result<Effects, Failure> {
        if state.enabled() && self.name == ROOT {
            return Err(Rejection::InvalidManagement.into());
        }
        user(state.batch, &self.name)?;
        table::remove_user(state.batch, &self.name);
        state.change_rules(vec![Change::LoggedOut(self.name)])
    }
}

impl Replicated for AuthUserChangePasswordRequest {
    const ABOUT: About = About::users(RequestKind::AuthUserChangePassword);

    fn carry_out(self, state: State<'_, '_>) -> Result<Effects, Failure> {
        let user = user(state.batch, &self.name)?;
        let password = match has_no_password(&user) {
            true => Bytes::new(),
            false => password(&self.hashed_password)?,
        };
        table::put_user(state.batch, &User { password, ..user });
        state.change_rules(vec![Change::LoggedOut(self.name)])
    }
}

impl Replicated for AuthUserGrantRoleRequest {
    const ABOUT: About = About::users(RequestKind::AuthUserGrantRole);

    fn carry_out(self, state: State<'_, '_>) -> Result<Effects, Failure> {
        let mut user = user(state.batch, &self.user)?;
        // The root role can be granted even if it was never created.
        if self.role != ROOT {
            role(state.batch, &self.role)?;
        }
        let Err(place) = user.roles.binary_search(&self.role) else {
            return Ok(Effects::done());
        };
        user.roles.insert(place, self.role);
        table::put_user(state.batch, &user);
        state.change_rules(Vec::new())
    }
}

impl Replicated for AuthUserRevokeRoleRequest {
    const ABOUT: About = About::users(RequestKind::AuthUserRevokeRole);

    fn carry_out(self, state: State<'_, '_>) -> Result<Effects, Failure> {
        if state.enabled() && self.name == ROOT && self.role == ROOT {
            return Err(Rejection::InvalidManagement.into());
        }
        let mut user = user(state.batch, &self.name)?;
        if !take_role(&mut user, &self.role) {
            return Err(Rejection::RoleNotGranted.into());
        }
        table::put_user(state.batch, &user);
        state.change_rules(Vec::new())
    }
}

impl Replicated for AuthRoleAddRequest {
    const ABOUT: About = About::users(RequestKind::AuthRoleAdd);

    fn carry_out(self, state: State<'_, '_>) -> Result<Effects, Failure> {
        if self.name.is_empty() {
            return Err(Rejection::RoleEmpty.into());
        }
        if table::role(state.batch, &self.name)?.is_some() {
            return Err(Rejection::RoleExists.into());
        }
        table::put_role(state.batch, &Role { name: self.name.into(), key_permission: Vec::new() });
        state.change_rules(Vec::new())
    }
}

/// Also revokes the role from all users.
impl Replicated for AuthRoleDeleteRequest {
    const ABOUT: About = About::users(RequestKind::AuthRoleDelete);

    fn carry_out(self, state: State<'_, '_>) -> Result<Effects, Failure> {
        if state.enabled() && self.role == ROOT {
            return Err(Rejection::InvalidManagement.into());
        }
        role(state.batch, &self.role)?;
        table::remove_role(state.batch, &self.role);
        for mut user in table::users(state.batch)? {
            if take_role(&mut user, &self.role) {
                table::put_user(state.batch, &user);
            }
        }
        state.change_rules(Vec::new())
    }
}

/// Replaces an existing permission on exactly the same range.
impl Replicated for AuthRoleGrantPermissionRequest {
    const ABOUT: About = About::users(RequestKind::AuthRoleGrantPermission);

    fn carry_out(self, state: State<'_, '_>) -> Result<Effects, Failure> {
        let permission = self.perm.ok_or(Rejection::PermissionNotGiven)?;
        if !is_for_keys(&permission) {
            return Err(Rejection::InvalidManagement.into());
        }
        let mut role = role(state.batch, &self.name)?;
        let permissions = &mut role.key_permission;
        let place = permissions.partition_point(|held| held.key < permission.key);
        match permissions.get_mut(place).filter(|held| is_same(held, &permission)) {
            Some(held) => held.perm_type = permission.perm_type,
            None => {
                permissions.push(permission);
                permissions.sort_by(|one, other| one.key.cmp(&other.key));
            }
        }
        table::put_role(state.batch, &role);
        state.change_rules(Vec::new())
    }
}

impl Replicated for AuthRoleRevokePermissionRequest {
    const ABOUT: About = About::users(RequestKind::AuthRoleRevokePermission);

    fn carry_out(self, state: State<'_, '_>) -> Result<Effects, Failure> {
        let mut role = role(state.batch, &self.role)?;
        let before = role.key_permission.len();
        role.key_permission.retain(|held| held.key != self.key || held.range_end != self.range_end);
        if role.key_permission.len() == before {
            return Err(Rejection::PermissionNotGranted.into());
        }
        table::put_role(state.batch, &role);
        state.change_rules(Vec::new())
    }
}

fn user(rows: &dyn Rows, name: &str) -> Result<User, Failure> {
    Ok(table::user(rows, name)?.ok_or(Rejection::UserNotFound)?)
}

fn role(rows: &dyn Rows, name: &str) -> Result<Role, Failure> {
    Ok(table::role(rows, name)?.ok_or(Rejection::RoleNotFound)?)
}

/// Removes a role from `user`. Returns whether it was granted.
fn take_role(user: &mut User, name: &str) -> bool {
    let before = user.roles.len();
    user.roles.retain(|role| role != name);
    user.roles.len() != before
}

/// Decodes the password hash computed by the proposer. The error for invalid input matches etcd's.
fn password(hashed: &str) -> Result<Bytes, Rejection> {
    let hash = STANDARD.decode(hashed).map_err(|_| Rejection::NoPasswordUser)?;
    Ok(hash.into())
}

fn is_same(one: &Permission, other: &Permission) -> bool {
    one.key == other.key && one.range_end == other.range_end
}

fn is_for_keys(permission: &Permission) -> bool {
    let Permission { key, range_end, .. } = permission;
    !key.is_empty() && (range_end.is_empty() || range_end.as_ref() == [0] || key < range_end)
}

impl From<Rejection> for Failure {
    fn from(rejection: Rejection) -> Failure {
        Failure::Rejected(rejection.into())
    }
}

impl From<Rejection> for super::Rejection {
    fn from(rejection: Rejection) -> super::Rejection {
        super::Rejection::Auth(rejection)
    }
}
