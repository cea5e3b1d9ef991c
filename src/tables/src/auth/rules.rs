//! Permission checks against the users and roles of one auth revision.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;

use super::{
    ROOT, Rejection,
    key_set::{Gap, KeySet, KeyUnion},
    table::{self, State},
};
use orrery_proto::authpb::{Permission, Role, User, permission::Type};
use orrery_storage::{Error, Rows};
use orrery_types::KeyRange;

/// The identity attached to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuthInfo<'a> {
    /// Empty for an anonymous caller, and for a certificate without a name.
    pub user: &'a str,
    /// Auth revision at which the credentials were verified; 0 for an anonymous caller.
    pub auth_revision: u64,
}

/// The type of key access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
}

/// The permissions of all users at one auth revision.
#[derive(Clone, Debug, PartialEq)]
pub struct Rules {
    state: State,
    /// Keyed by user name. Empty while authentication is disabled.
    users: BTreeMap<Bytes, UserPerms>,
}

#[derive(Clone, Debug, PartialEq)]
struct UserPerms {
    is_root: bool,
    readable: KeyUnion,
    writable: KeyUnion,
}

/// The keys of one role, which its users share.
struct RolePerms {
    readable: Arc<KeySet>,
    writable: Arc<KeySet>,
}

impl Rules {
    pub fn read(rows: &dyn Rows) -> Result<Rules, Error> {
        let state = State::read(rows)?;
        if !state.enabled {
            return Ok(Rules { state, users: BTreeMap::new() });
        }
        let roles = table::roles(rows)?.into_iter();
        let roles = roles.map(|role| (role.name.clone(), RolePerms::new(&role))).collect();
        let users = table::users(rows)?.into_iter();
        let users = users.map(|user| (user.name.clone(), UserPerms::new(&user, &roles))).collect();
        Ok(Rules { state, users })
    }

    pub fn state(&self) -> State {
        self.state
    }

    /// Requires an authenticated caller.
    pub fn check_user(&self, caller: AuthInfo<'_>) -> Result<(), Rejection> {
        if self.state.enabled && caller.auth_revision == 0 {
            return Err(Rejection::UserEmpty);
        }
        Ok(())
    }

    /// Requires the root role. As in etcd, an older auth revision is accepted.
    pub fn check_root(&self, caller: AuthInfo<'_>) -> Result<(), Rejection> {
        if !self.state.enabled {
            return Ok(());
        }
        if caller.user.is_empty() {
            return Err(Rejection::UserEmpty);
        }
        match self.users.get(caller.user.as_bytes()) {
            None => Err(Rejection::UserNotFound),
            Some(perms) if perms.is_root => Ok(()),
            Some(_) => Err(Rejection::PermissionDenied),
        }
    }

    /// Requires `access` to every key of `range`.
    pub fn check(
        &self,
        caller: AuthInfo<'_>,
        access: Access,
        range: &KeyRange,
    ) -> Result<(), Rejection> {
        if !self.state.enabled {
            return Ok(());
        }
        self.check_user(caller)?;
        if caller.auth_revision != self.state.revision {
            return Err(Rejection::OldRevision);
        }
        let perms = self.users.get(caller.user.as_bytes()).ok_or(Rejection::PermissionDenied)?;
        let keys = match access {
            Access::Read => &perms.readable,
            Access::Write => &perms.writable,
        };
        if perms.is_root || keys.covers(range) {
            return Ok(());
        }
        Err(Rejection::PermissionDenied)
    }

    /// Returns the first interval at or after `from` that [`Rules::check`] denies, if any.
    pub fn next_denied(&self, caller: AuthInfo<'_>, access: Access, from: Bytes) -> Option<Gap> {
        if !self.state.enabled {
            return None;
        }
        let is_current =
            self.check_user(caller).is_ok() && caller.auth_revision == self.state.revision;
        match (self.users.get(caller.user.as_bytes()).filter(|_| is_current), access) {
            (None, _) => Some((from, None)),
            (Some(perms), _) if perms.is_root => None,
            (Some(perms), Access::Read) => perms.readable.gap_from(from),
            (Some(perms), Access::Write) => perms.writable.gap_from(from),
        }
    }
}

impl UserPerms {
    fn new(user: &User, roles: &BTreeMap<Bytes, RolePerms>) -> UserPerms {
        let granted = || user.roles.iter().filter_map(|name| roles.get(name.as_bytes()));
        UserPerms {
            is_root: user.roles.iter().any(|role| role == ROOT),
            readable: KeyUnion(granted().map(|role| role.readable.clone()).collect()),
            writable: KeyUnion(granted().map(|role| role.writable.clone()).collect()),
        }
    }
}

impl RolePerms {
    fn new(role: &Role) -> RolePerms {
        let keys = |types: [Type; 2]| {
            // A permission of an unknown type grants nothing.
            let has_type = |permission: &&Permission| {
                Type::try_from(permission.perm_type).is_ok_and(|kind| types.contains(&kind))
            };
            Arc::new(role.key_permission.iter().filter(has_type).map(range).collect())
        };
        RolePerms {
            readable: keys([Type::Read, Type::Readwrite]),
            writable: keys([Type::Write, Type::Readwrite]),
        }
    }
}

/// Returns the key range of a permission.
fn range(permission: &Permission) -> KeyRange {
    KeyRange::from_wire(permission.key.clone(), permission.range_end.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(enabled: bool) -> Rules {
        let permission = |kind: Type, key: &'static str, range_end: &'static str| Permission {
            perm_type: kind.into(),
            key: key.into(),
            range_end: range_end.into(),
        };
        let role = |name: &'static str, key_permission| {
            (name.into(), RolePerms::new(&Role { name: name.into(), key_permission }))
        };
        let unknown = Permission { perm_type: 7, ..permission(Type::Read, "y", "") };
        let roles = BTreeMap::from([
            role("r", vec![permission(Type::Read, "a", "d")]),
            role("w", vec![permission(Type::Write, "c", "f")]),
            role("odd", vec![permission(Type::Readwrite, "x", ""), unknown]),
        ]);
        let user = |name: &'static str, role_names: &[&str]| {
            let granted = role_names.iter().map(|&role| role.to_owned()).collect();
            let user = User { name: name.into(), roles: granted, ..User::default() };
            (user.name.clone(), UserPerms::new(&user, &roles))
        };
        let users = BTreeMap::from([
            user("root", &["root"]),
            user("u", &["gone", "odd", "r", "w"]),
            user("nobody", &[]),
        ]);
        Rules { state: State { enabled, revision: 7 }, users }
    }

    fn caller(user: &str, auth_revision: u64) -> AuthInfo<'_> {
        AuthInfo { user, auth_revision }
    }

    #[track_caller]
    fn check(
        user: &str,
        auth_revision: u64,
        access: Access,
        keys: [&'static str; 2],
        expected: Result<(), Rejection>,
    ) {
        let range = KeyRange::from_wire(keys[0].into(), keys[1].into());
        assert_eq!(rules(true).check(caller(user, auth_revision), access, &range), expected);
        assert_eq!(rules(false).check(caller(user, auth_revision), access, &range), Ok(()));
    }

    #[test]
    fn merges_permissions_of_all_roles() {
        use Access::{Read, Write};
        let denied = Err(Rejection::PermissionDenied);
        check("u", 7, Read, ["a", "d"], Ok(()));
        check("u", 7, Read, ["a", "e"], denied);
        check("u", 7, Write, ["c", "f"], Ok(()));
        check("u", 7, Write, ["a", ""], denied);
        check("u", 7, Read, ["x", ""], Ok(()));
        check("u", 7, Write, ["x", ""], Ok(()));
        check("u", 7, Read, ["y", ""], denied);
        check("nobody", 7, Read, ["a", ""], denied);
        check("gone", 7, Read, ["a", ""], denied);
        check("root", 7, Write, ["\0", "\0"], Ok(()));
    }

    #[test]
    fn requires_current_auth_revision() {
        check("", 0, Access::Read, ["a", ""], Err(Rejection::UserEmpty));
        check("", 7, Access::Read, ["a", ""], Err(Rejection::PermissionDenied));
        check("u", 6, Access::Read, ["a", ""], Err(Rejection::OldRevision));
        check("u", 8, Access::Read, ["a", ""], Err(Rejection::OldRevision));
        check("root", 6, Access::Read, ["a", ""], Err(Rejection::OldRevision));
    }

    #[test]
    fn check_root_requires_root_role() {
        for (user, revision, expected) in [
            ("root", 7, Ok(())),
            ("root", 1, Ok(())),
            ("", 0, Err(Rejection::UserEmpty)),
            ("u", 7, Err(Rejection::PermissionDenied)),
            ("gone", 7, Err(Rejection::UserNotFound)),
        ] {
            assert_eq!(rules(true).check_root(caller(user, revision)), expected, "{user}");
            assert_eq!(rules(false).check_root(caller(user, revision)), Ok(()));
        }
        assert_eq!(rules(true).check_user(caller("", 7)), Ok(()));
        assert_eq!(rules(true).check_user(caller("", 0)), Err(Rejection::UserEmpty));
        assert_eq!(rules(false).check_user(caller("", 0)), Ok(()));
    }
}
