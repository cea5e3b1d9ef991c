//! Auth commands: users, roles, permissions, and enabling or disabling authentication.
//!
//! As in etcd, every change except AuthEnable increments the auth revision.

use std::sync::Arc;

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;

use super::{
    ApplyError, Reply,
    apply::Effects,
    command::{CommandInfo, Replicated, RequiredPermission, SpaceUse, State},
};
use orrery_proto::{
    authpb::{Permission, Role, User, UserAddOptions},
    command::Authenticate,
    etcdserverpb::{
        AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
        AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
        AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGrantRoleRequest,
        AuthUserRevokeRoleRequest,
    },
};
use orrery_storage::Rows;
use orrery_tables::auth::{Change, ROOT, Rejection, Rules, has_no_password, table};
use orrery_types::RequestKind;

impl State<'_, '_> {
    fn auth_enabled(&self) -> bool {
        self.rules.state().enabled
    }

    /// Increments the auth revision and reloads the rules.
    fn bump_auth_revision(self, changes: Vec<Change>) -> Result<Effects, ApplyError> {
        let table::State { enabled, revision } = self.rules.state();
        table::State { enabled, revision: revision + 1 }.put(self.batch);
        self.refresh_rules(changes)
    }

    fn refresh_rules(self, auth: Vec<Change>) -> Result<Effects, ApplyError> {
        *self.rules = Arc::new(Rules::read(self.batch)?);
        Ok(Effects { auth, ..Effects::done() })
    }
}

impl Replicated for AuthEnableRequest {
    const INFO: CommandInfo = CommandInfo::auth(RequestKind::AuthEnable);

    fn apply(self, state: State<'_, '_>) -> Result<Effects, ApplyError> {
        if state.auth_enabled() {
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
    const INFO: CommandInfo = CommandInfo::auth(RequestKind::AuthDisable);

    fn apply(self, state: State<'_, '_>) -> Result<Effects, ApplyError> {
        if !state.auth_enabled() {
            return Ok(Effects::done());
        }
        let revision = state.rules.state().revision + 1;
        table::State { enabled: false, revision }.put(state.batch);
        state.refresh_rules(vec![Change::Disabled])
    }
}

/// The proposer has verified the password at `auth_revision`, which must still be current.
impl Replicated for Authenticate {
    const INFO: CommandInfo =
        CommandInfo::store(RequestKind::Authenticate, SpaceUse::Exempt, RequiredPermission::None);

    fn apply(self, state: State<'_, '_>) -> Result<Effects, ApplyError> {
        let Authenticate { name, secret_digest, auth_revision } = self;
        if !state.auth_enabled() {
            return Err(Rejection::NotEnabled.into());
        }
        if auth_revision != state.rules.state().revision {
            return Err(Rejection::OldRevision.into());
        }
        let user = table::user(state.batch, &name)?.ok_or(Rejection::AuthenticationFailed)?;
        if has_no_password(&user) {
            return Err(Rejection::AuthenticationFailed.into());
        }
        let issued = Change::TokenIssued { user: name, secret_digest, index: state.index };
        let reply = Reply::TokenIssued { index: state.index };
        Ok(Effects { reply, auth: vec![issued], ..Effects::done() })
    }
}

impl Replicated for AuthUserAddRequest {
    const INFO: CommandInfo = CommandInfo::auth(RequestKind::AuthUserAdd);

    fn apply(self, state: State<'_, '_>) -> Result<Effects, ApplyError> {
        if self.name.is_empty() {
            return Err(Rejection::UserEmpty.into());
        }
        if table::user(state.batch, &self.name)?.is_some() {
            return Err(Rejection::UserExists.into());
        }
        let options = self.options.unwrap_or(UserAddOptions { no_password: false });
        let password =
            if options.no_password { Bytes::new() } else { decode_hash(&self.hashed_password)? };
        let user =
            User { name: self.name.into(), password, roles: Vec::new(), options: Some(options) };
        table::put_user(state.batch, &user);
        state.bump_auth_revision(Vec::new())
    }
}

impl Replicated for AuthUserDeleteRequest {
    const INFO: CommandInfo = CommandInfo::auth(RequestKind::AuthUserDelete);

    fn apply(self, state: State<'_, '_>) -> Result<Effects, ApplyError> {
        if state.auth_enabled() && self.name == ROOT {
            return Err(Rejection::InvalidManagement.into());
        }
        user(state.batch, &self.name)?;
        table::remove_user(state.batch, &self.name);
        state.bump_auth_revision(vec![Change::TokensRevoked(self.name)])
    }
}

impl Replicated for AuthUserChangePasswordRequest {
    const INFO: CommandInfo = CommandInfo::auth(RequestKind::AuthUserChangePassword);

    fn apply(self, state: State<'_, '_>) -> Result<Effects, ApplyError> {
        let user = user(state.batch, &self.name)?;
        let password =
            if has_no_password(&user) { Bytes::new() } else { decode_hash(&self.hashed_password)? };
        table::put_user(state.batch, &User { password, ..user });
        state.bump_auth_revision(vec![Change::TokensRevoked(self.name)])
    }
}

impl Replicated for AuthUserGrantRoleRequest {
    const INFO: CommandInfo = CommandInfo::auth(RequestKind::AuthUserGrantRole);

    fn apply(self, state: State<'_, '_>) -> Result<Effects, ApplyError> {
        let mut user = user(state.batch, &self.user)?;
        // The root role can be granted even if it was never created.
        if self.role != ROOT {
            role(state.batch, &self.role)?;
        }
        let Err(pos) = user.roles.binary_search(&self.role) else {
            return Ok(Effects::done());
        };
        user.roles.insert(pos, self.role);
        table::put_user(state.batch, &user);
        state.bump_auth_revision(Vec::new())
    }
}

impl Replicated for AuthUserRevokeRoleRequest {
    const INFO: CommandInfo = CommandInfo::auth(RequestKind::AuthUserRevokeRole);

    fn apply(self, state: State<'_, '_>) -> Result<Effects, ApplyError> {
        if state.auth_enabled() && self.name == ROOT && self.role == ROOT {
            return Err(Rejection::InvalidManagement.into());
        }
        let mut user = user(state.batch, &self.name)?;
        if !revoke_role(&mut user, &self.role) {
            return Err(Rejection::RoleNotGranted.into());
        }
        table::put_user(state.batch, &user);
        state.bump_auth_revision(Vec::new())
    }
}

impl Replicated for AuthRoleAddRequest {
    const INFO: CommandInfo = CommandInfo::auth(RequestKind::AuthRoleAdd);

    fn apply(self, state: State<'_, '_>) -> Result<Effects, ApplyError> {
        if self.name.is_empty() {
            return Err(Rejection::RoleEmpty.into());
        }
        if table::role(state.batch, &self.name)?.is_some() {
            return Err(Rejection::RoleExists.into());
        }
        table::put_role(state.batch, &Role { name: self.name.into(), key_permission: Vec::new() });
        state.bump_auth_revision(Vec::new())
    }
}

/// Also revokes the role from all users.
impl Replicated for AuthRoleDeleteRequest {
    const INFO: CommandInfo = CommandInfo::auth(RequestKind::AuthRoleDelete);

    fn apply(self, state: State<'_, '_>) -> Result<Effects, ApplyError> {
        if state.auth_enabled() && self.role == ROOT {
            return Err(Rejection::InvalidManagement.into());
        }
        role(state.batch, &self.role)?;
        table::remove_role(state.batch, &self.role);
        for mut user in table::users(state.batch)? {
            if revoke_role(&mut user, &self.role) {
                table::put_user(state.batch, &user);
            }
        }
        state.bump_auth_revision(Vec::new())
    }
}

/// Replaces an existing permission on exactly the same range.
impl Replicated for AuthRoleGrantPermissionRequest {
    const INFO: CommandInfo = CommandInfo::auth(RequestKind::AuthRoleGrantPermission);

    fn apply(self, state: State<'_, '_>) -> Result<Effects, ApplyError> {
        let permission = self.perm.ok_or(Rejection::PermissionNotGiven)?;
        if !has_valid_range(&permission) {
            return Err(Rejection::InvalidManagement.into());
        }
        let mut role = role(state.batch, &self.name)?;
        let permissions = &mut role.key_permission;
        let pos = permissions.partition_point(|perm| perm.key < permission.key);
        match permissions.get_mut(pos).filter(|perm| same_range(perm, &permission)) {
            Some(perm) => perm.perm_type = permission.perm_type,
            None => {
                permissions.push(permission);
                permissions.sort_by(|a, b| a.key.cmp(&b.key));
            }
        }
        table::put_role(state.batch, &role);
        state.bump_auth_revision(Vec::new())
    }
}

impl Replicated for AuthRoleRevokePermissionRequest {
    const INFO: CommandInfo = CommandInfo::auth(RequestKind::AuthRoleRevokePermission);

    fn apply(self, state: State<'_, '_>) -> Result<Effects, ApplyError> {
        let mut role = role(state.batch, &self.role)?;
        let before = role.key_permission.len();
        role.key_permission.retain(|perm| perm.key != self.key || perm.range_end != self.range_end);
        if role.key_permission.len() == before {
            return Err(Rejection::PermissionNotGranted.into());
        }
        table::put_role(state.batch, &role);
        state.bump_auth_revision(Vec::new())
    }
}

fn user(rows: &dyn Rows, name: &str) -> Result<User, ApplyError> {
    Ok(table::user(rows, name)?.ok_or(Rejection::UserNotFound)?)
}

fn role(rows: &dyn Rows, name: &str) -> Result<Role, ApplyError> {
    Ok(table::role(rows, name)?.ok_or(Rejection::RoleNotFound)?)
}

/// Removes a role from `user`. Returns whether it was granted.
fn revoke_role(user: &mut User, name: &str) -> bool {
    let before = user.roles.len();
    user.roles.retain(|role| role != name);
    user.roles.len() != before
}

/// Decodes the password hash computed by the proposer. The error for invalid input matches etcd's.
fn decode_hash(hashed: &str) -> Result<Bytes, Rejection> {
    let hash = STANDARD.decode(hashed).map_err(|_| Rejection::NoPasswordUser)?;
    Ok(hash.into())
}

fn same_range(a: &Permission, b: &Permission) -> bool {
    a.key == b.key && a.range_end == b.range_end
}

fn has_valid_range(permission: &Permission) -> bool {
    let Permission { key, range_end, .. } = permission;
    !key.is_empty() && (range_end.is_empty() || range_end.as_ref() == [0] || key < range_end)
}

impl From<Rejection> for ApplyError {
    fn from(rejection: Rejection) -> ApplyError {
        ApplyError::Rejected(rejection.into())
    }
}

impl From<Rejection> for super::Rejection {
    fn from(rejection: Rejection) -> super::Rejection {
        super::Rejection::Auth(rejection)
    }
}
