//! Tests of auth commands: table contents and permission checks.

mod leases;

use base64::{Engine, engine::general_purpose::STANDARD};
use prost::Message;

use super::{Machine, compact, operations, put, range, revoke};
use crate::{ApplyResult, AuthCache, Entry, Payload, Reply, StateMachine, View};
use orrery_proto::{
    authpb::{Permission, User, UserAddOptions, permission::Type},
    command::{Authenticate, Command, command::Operation},
    etcdserverpb::{
        AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
        AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
        AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGrantRoleRequest,
        AuthUserRevokeRoleRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest, TxnRequest,
        request_op::Request,
    },
};
use orrery_storage::{Location, Storage};
use orrery_tables::auth::{Change, Rejection, table};
use orrery_types::LogId;

fn enable() -> Operation {
    Operation::AuthEnable(AuthEnableRequest {})
}

fn disable() -> Operation {
    Operation::AuthDisable(AuthDisableRequest {})
}

fn add_user(name: &str) -> Operation {
    let hashed_password = STANDARD.encode(format!("hash of {name}'s"));
    let request = AuthUserAddRequest { name: name.into(), hashed_password, ..Default::default() };
    Operation::UserAdd(request)
}

fn delete_user(name: &str) -> Operation {
    Operation::UserDelete(AuthUserDeleteRequest { name: name.to_owned() })
}

fn change_password(name: &str, hashed_password: &str) -> Operation {
    Operation::UserChangePassword(AuthUserChangePasswordRequest {
        name: name.to_owned(),
        hashed_password: hashed_password.to_owned(),
        ..Default::default()
    })
}

fn grant_role(user: &str, role: &str) -> Operation {
    let (user, role) = (user.to_owned(), role.to_owned());
    Operation::UserGrantRole(AuthUserGrantRoleRequest { user, role })
}

fn revoke_role(name: &str, role: &str) -> Operation {
    let (name, role) = (name.to_owned(), role.to_owned());
    Operation::UserRevokeRole(AuthUserRevokeRoleRequest { name, role })
}

fn add_role(name: &str) -> Operation {
    Operation::RoleAdd(AuthRoleAddRequest { name: name.to_owned() })
}

fn delete_role(role: &str) -> Operation {
    Operation::RoleDelete(AuthRoleDeleteRequest { role: role.to_owned() })
}

fn permit(role: &str, kind: Type, key: &'static str, range_end: &'static str) -> Operation {
    let perm =
        Some(Permission { perm_type: kind.into(), key: key.into(), range_end: range_end.into() });
    Operation::RoleGrantPermission(AuthRoleGrantPermissionRequest { name: role.to_owned(), perm })
}

fn revoke_permission(role: &str, key: &'static str, range_end: &'static str) -> Operation {
    Operation::RoleRevokePermission(AuthRoleRevokePermissionRequest {
        role: role.to_owned(),
        key: key.into(),
        range_end: range_end.into(),
    })
}

fn authenticate(name: &str, auth_revision: u64) -> Operation {
    let (name, secret_digest) = (name.to_owned(), "digest".into());
    Operation::Authenticate(Authenticate { name, secret_digest, auth_revision })
}

fn denied<T>(rejection: Rejection) -> Result<T, crate::Rejection> {
    Err(crate::Rejection::Auth(rejection))
}

impl Machine {
    /// Applies a command as `user`, at the current auth revision.
    fn apply_as(&mut self, user: &str, operation: Operation) -> ApplyResult {
        self.apply_at(user, self.auth_revision(), operation)
    }

    fn apply_at(&mut self, user: &str, auth_revision: u64, operation: Operation) -> ApplyResult {
        let user = user.to_owned();
        let operation = Some(operation);
        let command = Command { user, auth_revision, operation, ..Command::default() };
        self.entry(Payload::Command(command))
    }

    #[track_caller]
    fn apply_all(&mut self, operations: impl IntoIterator<Item = Operation>) {
        for operation in operations {
            let text = format!("{operation:?}");
            assert!(self.apply_as("root", operation).reply.is_ok(), "{text}");
        }
    }

    #[track_caller]
    fn check_rejected(&mut self, operation: Operation, expected: Rejection) {
        let before = self.view().auth().unwrap();
        assert_eq!(self.apply_as("root", operation).reply, denied(expected));
        assert_eq!(self.view().auth().unwrap(), before);
    }

    /// Asserts the result of applying `operation` as `user`.
    #[track_caller]
    fn check_as(&mut self, user: &str, operation: Operation, expected: Result<(), Rejection>) {
        let text = format!("{user}: {operation:?}");
        let reply = self.apply_as(user, operation).reply.map(drop);
        assert_eq!(reply, expected.or_else(denied), "{text}");
    }

    fn auth_revision(&self) -> u64 {
        self.view().auth().unwrap().revision
    }
}

/// Returns a store with auth enabled, root, and a user `u` with read-write access to `[a, c)`, read
/// access to `c` and write access to `w`.
fn with_auth() -> Machine {
    let mut machine = Machine::new();
    machine.apply_all([
        add_user("root"),
        grant_role("root", "root"),
        add_user("u"),
        add_role("r"),
        permit("r", Type::Readwrite, "a", "c"),
        permit("r", Type::Read, "c", ""),
        permit("r", Type::Write, "w", ""),
        grant_role("u", "r"),
        enable(),
    ]);
    machine
}

#[test]
fn only_auth_changes_bump_auth_revision() {
    let mut machine = Machine::new();
    assert_eq!(machine.auth_revision(), 1);
    for (operation, bumps) in [
        (add_user("root"), true),
        (grant_role("root", "root"), true),
        (grant_role("root", "root"), false),
        (enable(), false),
        (enable(), false),
        (add_role("r"), true),
        (permit("r", Type::Read, "a", ""), true),
        (permit("r", Type::Read, "a", ""), true),
        (revoke_permission("r", "a", ""), true),
        (add_user("u"), true),
        (grant_role("u", "r"), true),
        (revoke_role("u", "r"), true),
        (change_password("u", ""), true),
        (delete_role("r"), true),
        (delete_user("u"), true),
        (disable(), true),
        (disable(), false),
        (Operation::Put(put("a", "1", 0)), false),
    ] {
        let (before, text) = (machine.auth_revision(), format!("{operation:?}"));
        machine.apply_all([operation]);
        assert_eq!(machine.auth_revision() - before, u64::from(bumps), "{text}");
    }
}

#[test]
fn rejects_invalid_auth_commands() {
    let mut machine = Machine::new();
    machine.check_rejected(enable(), Rejection::RootUserNotFound);
    machine.apply_all([add_user("root"), add_user("u"), add_role("r")]);
    machine.check_rejected(enable(), Rejection::RootRoleNotGranted);
    machine.check_rejected(authenticate("root", machine.auth_revision()), Rejection::NotEnabled);
    machine.check_rejected(add_user(""), Rejection::UserEmpty);
    machine.check_rejected(add_user("u"), Rejection::UserExists);
    machine.check_rejected(delete_user("z"), Rejection::UserNotFound);
    machine.check_rejected(change_password("z", ""), Rejection::UserNotFound);
    machine.check_rejected(change_password("u", "no base64"), Rejection::NoPasswordUser);
    machine.check_rejected(grant_role("z", "r"), Rejection::UserNotFound);
    machine.check_rejected(grant_role("u", "z"), Rejection::RoleNotFound);
    machine.check_rejected(revoke_role("z", "r"), Rejection::UserNotFound);
    machine.check_rejected(revoke_role("u", "r"), Rejection::RoleNotGranted);
    machine.check_rejected(add_role(""), Rejection::RoleEmpty);
    machine.check_rejected(add_role("r"), Rejection::RoleExists);
    machine.check_rejected(delete_role("z"), Rejection::RoleNotFound);
    let empty = AuthRoleGrantPermissionRequest { name: "r".to_owned(), perm: None };
    machine.check_rejected(Operation::RoleGrantPermission(empty), Rejection::PermissionNotGiven);
    for (key, range_end) in [("", ""), ("", "b"), ("b", "a"), ("b", "b")] {
        let permission = permit("r", Type::Read, key, range_end);
        machine.check_rejected(permission, Rejection::InvalidManagement);
    }
    machine.check_rejected(permit("z", Type::Read, "a", ""), Rejection::RoleNotFound);
    machine.check_rejected(revoke_permission("z", "a", ""), Rejection::RoleNotFound);
    machine.check_rejected(revoke_permission("r", "a", ""), Rejection::PermissionNotGranted);
}

#[test]
fn root_cannot_be_locked_out() {
    let mut machine = with_auth();
    machine.apply_all([add_role("root")]);
    machine.check_rejected(delete_user("root"), Rejection::InvalidManagement);
    machine.check_rejected(delete_role("root"), Rejection::InvalidManagement);
    machine.check_rejected(revoke_role("root", "root"), Rejection::InvalidManagement);
    machine.apply_all([disable(), delete_role("root"), delete_user("root")]);
}

/// Rows must be byte-identical to those in etcd's buckets.
#[test]
fn rows_use_etcd_encoding() {
    let mut machine = with_auth();
    machine.apply_all([Operation::UserAdd(AuthUserAddRequest {
        name: "n".to_owned(),
        options: Some(UserAddOptions { no_password: true }),
        hashed_password: "c2VjcmV0".to_owned(),
        ..Default::default()
    })]);
    let users = machine.view().users().unwrap();
    let encoded: Vec<Vec<u8>> = users.iter().map(Message::encode_to_vec).collect();
    assert_eq!(encoded[0], b"\n\x01n\x22\x02\x08\x01");
    assert_eq!(encoded[1], b"\n\x04root\x12\x0ehash of root's\x1a\x04root\x22\0");
    assert_eq!(encoded[2], b"\n\x01u\x12\x0bhash of u's\x1a\x01r\x22\0");
    let role = machine.view().role("r").unwrap().unwrap();
    let permissions = role.key_permission.iter();
    let permissions: Vec<_> =
        permissions.map(|perm| (perm.perm_type, &perm.key[..], &perm.range_end[..])).collect();
    assert_eq!(permissions, [(2, &b"a"[..], &b"c"[..]), (0, b"c", b""), (1, b"w", b"")]);
}

#[test]
fn role_delete_revokes_role_from_users() {
    let mut machine = with_auth();
    machine.apply_all([add_role("b"), grant_role("u", "b"), grant_role("u", "root")]);
    machine.apply_all([delete_role("r")]);
    assert_eq!(machine.view().user("u").unwrap().unwrap().roles, ["b", "root"]);
}

#[test]
fn authorizes_commands_at_apply_time() {
    let mut machine = with_auth();
    let write = |key| Operation::Put(put(key, "1", 0));
    machine.check_as("u", write("a"), Ok(()));
    machine.check_as("u", write("c"), Err(Rejection::PermissionDenied));
    machine.check_as("z", write("a"), Err(Rejection::PermissionDenied));
    machine.check_as("root", write("z"), Ok(()));
    let (now, old) = (machine.auth_revision(), machine.auth_revision() - 1);
    assert_eq!(machine.apply_at("u", old, write("a")).reply, denied(Rejection::OldRevision));
    assert_eq!(machine.apply_at("", 0, write("a")).reply, denied(Rejection::UserEmpty));
    assert_eq!(machine.apply_at("", now, write("a")).reply, denied(Rejection::PermissionDenied));
    machine.apply_all([revoke_role("u", "r")]);
    assert_eq!(machine.apply_at("u", now, write("a")).reply, denied(Rejection::OldRevision));
    machine.check_as("u", write("a"), Err(Rejection::PermissionDenied));
    machine.apply_all([disable()]);
    assert!(machine.apply_at("", 0, write("a")).reply.is_ok());
}

#[test]
fn prev_kv_requires_read_permission() {
    let mut machine = with_auth();
    let put = |key, prev_kv| Operation::Put(PutRequest { prev_kv, ..put(key, "1", 0) });
    machine.check_as("u", put("a", true), Ok(()));
    machine.check_as("u", put("w", false), Ok(()));
    machine.check_as("u", put("w", true), Err(Rejection::PermissionDenied));
    let delete = |key: &'static str, range_end: &'static str, prev_kv| {
        let (key, range_end) = (key.into(), range_end.into());
        Operation::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv })
    };
    machine.check_as("u", delete("a", "c", true), Ok(()));
    machine.check_as("u", delete("w", "", false), Ok(()));
    machine.check_as("u", delete("w", "", true), Err(Rejection::PermissionDenied));
    machine.check_as("u", delete("a", "d", false), Err(Rejection::PermissionDenied));
}

/// CVE-2026-33343: nested operations were not checked.
#[test]
fn authorizes_nested_txn_ops() {
    let txn = |success: Vec<Request>, failure: Vec<Request>| TxnRequest {
        compare: vec![super::version_is("a", 0)],
        success: operations(success),
        failure: operations(failure),
    };
    let write = |key| Request::RequestPut(put(key, "1", 0));
    let nested = |inner| Request::RequestTxn(inner);
    let deny = Err(Rejection::PermissionDenied);
    for (request, expected) in [
        (txn(vec![write("a")], vec![write("b")]), Ok(())),
        (txn(vec![write("a")], vec![write("z")]), deny),
        (txn(vec![nested(txn(vec![write("a")], vec![]))], vec![]), Ok(())),
        (txn(vec![nested(txn(vec![], vec![write("z")]))], vec![]), deny),
        (txn(vec![], vec![nested(txn(vec![nested(txn(vec![write("z")], vec![]))], vec![]))]), deny),
        (txn(vec![nested(txn(vec![Request::RequestRange(range("w"))], vec![]))], vec![]), deny),
        (TxnRequest { compare: vec![super::version_is("w", 0)], ..txn(vec![], vec![]) }, deny),
    ] {
        with_auth().check_as("u", Operation::Txn(request), expected);
    }
}

#[test]
fn lease_ops_require_write_access_to_attached_keys() {
    let grant = |id| Operation::LeaseGrant(LeaseGrantRequest { id, ttl: 100 });
    let attach = |key, lease| Operation::Put(put(key, "1", lease));
    let mut machine = with_auth();
    machine.apply_all([grant(7), attach("z", 7), grant(8), attach("b", 8), grant(9)]);
    let deny = Err(Rejection::PermissionDenied);
    machine.check_as("u", attach("a", 7), deny);
    machine.check_as("u", attach("a", 9), Ok(()));
    machine.check_as("u", revoke(7), deny);
    machine.check_as("u", revoke(8), Ok(()));
    machine.check_as("u", grant(10), Ok(()));
    for operation in [grant(11), revoke(9)] {
        assert_eq!(machine.apply_at("", 0, operation).reply, denied(Rejection::UserEmpty));
    }
    let by_member = Command { by_member: true, operation: Some(revoke(7)), ..Command::default() };
    assert!(machine.entry(Payload::Command(by_member)).reply.is_ok(), "expiry is exempt");
}

#[test]
fn compact_and_auth_commands_require_root() {
    let mut machine = with_auth();
    machine.apply_all([Operation::Put(put("a", "1", 0))]);
    let deny = Err(Rejection::PermissionDenied);
    for operation in [
        compact(1),
        enable(),
        disable(),
        add_user("x"),
        delete_user("u"),
        change_password("u", ""),
        grant_role("u", "root"),
        revoke_role("u", "r"),
        add_role("x"),
        delete_role("r"),
        permit("r", Type::Read, "z", ""),
        revoke_permission("r", "w", ""),
    ] {
        machine.check_as("u", operation.clone(), deny);
        assert_eq!(machine.apply_at("", 0, operation).reply, denied(Rejection::UserEmpty));
    }
    machine.check_as("z", add_user("x"), Err(Rejection::UserNotFound));
}

#[test]
fn authenticate_requires_current_auth_revision() {
    let mut machine = with_auth();
    let now = machine.auth_revision();
    let issued = machine.apply_at("", 0, authenticate("u", now));
    let index = machine.index;
    assert_eq!(issued.reply, Ok(Reply::TokenIssued { index }));
    let change =
        Change::TokenIssued { user: "u".to_owned(), secret_digest: "digest".into(), index };
    assert_eq!(issued.auth, [change]);
    let rejection = |machine: &mut Machine, name, revision| {
        machine.apply_at("", 0, authenticate(name, revision)).reply.unwrap_err()
    };
    let auth = crate::Rejection::Auth;
    assert_eq!(rejection(&mut machine, "u", now - 1), auth(Rejection::OldRevision));
    assert_eq!(rejection(&mut machine, "z", now), auth(Rejection::AuthenticationFailed));
}

#[test]
fn reports_token_invalidation() {
    let mut machine = with_auth();
    let revoked = |name: &str| vec![Change::TokensRevoked(name.to_owned())];
    let changes = |machine: &mut Machine, operation| machine.apply_as("root", operation).auth;
    assert_eq!(changes(&mut machine, change_password("u", "")), revoked("u"));
    assert_eq!(changes(&mut machine, grant_role("u", "root")), []);
    assert_eq!(changes(&mut machine, delete_user("u")), revoked("u"));
    assert_eq!(changes(&mut machine, disable()), [Change::Disabled]);
    assert_eq!(changes(&mut machine, enable()), [Change::Enabled]);
}

/// Each command sees the auth changes of earlier commands in its batch.
#[test]
fn auth_changes_take_effect_within_batch() {
    let mut machine = with_auth();
    let revision = machine.auth_revision();
    let commands = [
        ("root", revision, permit("r", Type::Write, "z", "")),
        ("u", revision, Operation::Put(put("z", "old", 0))),
        ("u", revision + 1, Operation::Put(put("z", "1", 0))),
        ("root", revision, disable()),
        ("", 0, Operation::Put(put("y", "1", 0))),
    ];
    let entries = (1u64..).zip(commands).map(|(number, (user, auth_revision, operation))| {
        let (user, operation) = (user.to_owned(), Some(operation));
        let command = Command { user, auth_revision, operation, ..Command::default() };
        let id = LogId { term: 1, node: 1, index: machine.index + number };
        Entry { id, payload: Payload::Command(command) }
    });
    let entries: Vec<Entry> = entries.collect();
    let applied = machine.machine.apply(entries).unwrap();
    let replies: Vec<bool> = applied.iter().map(|applied| applied.reply.is_ok()).collect();
    assert_eq!(replies, [true, false, true, true, true]);
    assert_eq!(machine.get("z").unwrap().value, "1");
}

#[test]
fn auth_cache_returns_rules_of_view() {
    let storage = Storage::open(Location::Memory).unwrap();
    let cache = AuthCache::default();
    let machine = StateMachine::open_with_cache(storage.clone(), cache.clone()).unwrap();
    let mut machine = Machine { storage: storage.clone(), machine, index: 0 };
    assert!(cache.for_view(&machine.view()).unwrap().is_none());
    machine.apply_all([add_user("root"), grant_role("root", "root")]);
    let before = machine.view();
    machine.apply_all([enable()]);
    let enabled = machine.view();
    machine.apply_all([add_user("u")]);
    let rules = |view: &View| cache.for_view(view).unwrap().map(|rules| rules.state());
    let state = |enabled, revision| Some(table::State { enabled, revision });
    assert_eq!(rules(&before), state(false, 3));
    assert_eq!(rules(&enabled), state(true, 3));
    assert_eq!(rules(&machine.view()), state(true, 4));
    assert_eq!(cache.current(&storage).unwrap().state().revision, 4);
    // While the cache is invalidated, the rules are read from the store.
    cache.invalidate();
    assert_eq!(rules(&enabled), state(true, 3));
    assert_eq!(cache.current(&storage).unwrap().state().revision, 4);
    let reopened = StateMachine::open_with_cache(storage, cache.clone());
    drop(reopened.unwrap());
    assert_eq!(rules(&machine.view()), state(true, 4));
}

#[test]
fn user_without_options_has_password() {
    assert!(!orrery_tables::auth::has_no_password(&User::default()));
}
