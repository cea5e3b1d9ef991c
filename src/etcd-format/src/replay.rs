//! Replays etcd WAL entries as state machine commands.

use base64::{Engine, engine::general_purpose::STANDARD};
use prost::Message;
use sha2::{Digest, Sha256};

use super::Error;
use orrery_proto::{
    command::{Command, command::Operation},
    etcddisk::{Entry, InternalRaftRequest, RequestHeader},
    etcdserverpb::{
        AlarmRequest, LeaseGrantRequest, RequestOp, alarm_request::AlarmAction, request_op::Request,
    },
};
use orrery_state_machine::{Payload, Rejection, StateMachine};
use orrery_types::LogId;

/// Minimum lease TTL at etcd's default election timeout. etcd raises shorter TTLs at apply time
/// according to its flags, which the WAL does not record.
const TTL_MIN_SECS: i64 = 2;

/// Entries applied per batch.
const BATCH_ENTRIES: usize = 100;

/// etcd's default `--bcrypt-cost`.
const BCRYPT_COST: u32 = 10;

/// Raft's `EntryNormal` entry type.
pub(super) const NORMAL: i32 = 0;

/// Applies etcd WAL entries. Requests that etcd rejected are rejected here too, and have no effect.
pub(super) fn replay(machine: &mut StateMachine, entries: &[Entry]) -> Result<(), Error> {
    for entries in entries.chunks(BATCH_ENTRIES) {
        let decoded = entries.iter().map(decode).collect::<Result<_, Error>>()?;
        for (entry, applied) in entries.iter().zip(machine.apply(decoded)?) {
            // etcd's validation misses some transactions that modify a key twice, and it applies
            // them anyway. Skipping one would produce a different state, so fail instead.
            if let Err(Rejection::Malformed(reason)) = applied.reply {
                return Err(Error::Entry { index: entry.index, reason: reason.to_owned() });
            }
        }
    }
    Ok(())
}

/// Returns whether validating the entries requires a full [`replay`]: depending on its compares, a
/// transaction among them might modify a key twice.
///
/// # Errors
/// Fails if an entry cannot be decoded.
pub(super) fn depends_on_state(entries: &[Entry]) -> Result<bool, Error> {
    let is_compound = |branch: &[RequestOp]| {
        branch.len() > 1
            || branch.iter().any(|op| matches!(op.request, Some(Request::RequestTxn(_))))
    };
    let mut depends = false;
    for entry in entries {
        if let Some(Operation::Txn(txn)) = command(entry)?.and_then(|cmd| cmd.operation) {
            depends |= is_compound(&txn.success) || is_compound(&txn.failure);
        }
    }
    Ok(depends)
}

/// Hashes a plaintext password, which etcd 3.4 writes to its WAL and hashes at apply time. The salt
/// derives from the entry, so that separately restored members agree.
fn hash_password(command: &mut Command, entry: &Entry) -> Result<(), Error> {
    let (password, hashed) = match &mut command.operation {
        Some(Operation::UserAdd(add)) => (&mut add.password, &mut add.hashed_password),
        Some(Operation::UserChangePassword(change)) => {
            (&mut change.password, &mut change.hashed_password)
        }
        _ => return Ok(()),
    };
    if hashed.is_empty() && !password.is_empty() {
        // Derive the salt from the unique request ID. Deriving it from the password would leak the
        // password.
        let request = InternalRaftRequest::decode(entry.data.clone()).unwrap_or_default();
        let digest = Sha256::digest(request.header.unwrap_or_default().id.to_be_bytes());
        let salt = *digest.first_chunk().expect("a SHA-256 digest has 32 bytes");
        let hash = bcrypt::hash_with_salt(std::mem::take(password), BCRYPT_COST, salt)
            .map_err(|error| Error::Entry { index: entry.index, reason: error.to_string() })?;
        *hashed = STANDARD.encode(hash.format_for_version(bcrypt::Version::TwoA));
    }
    Ok(())
}

fn decode(entry: &Entry) -> Result<orrery_state_machine::Entry, Error> {
    let id = LogId { term: entry.term, node: 0, index: entry.index };
    let mut command = command(entry)?;
    if let Some(command) = &mut command {
        hash_password(command, entry)?;
    }
    Ok(orrery_state_machine::Entry {
        id,
        payload: command.map_or(Payload::Blank, Payload::Command),
    })
}

/// Converts an entry to a command. Returns `None` for entries that do not affect the state,
/// including membership changes, which `membership.rs` handles.
fn command(entry: &Entry) -> Result<Option<Command>, Error> {
    if entry.r#type != NORMAL || entry.data.is_empty() {
        return Ok(None);
    }
    let request = match InternalRaftRequest::decode(entry.data.clone()) {
        Ok(request) => request,
        // A v2 request, which etcd 3.5 and older use for member attributes.
        Err(_) if is_v2_request(&entry.data) => return Ok(None),
        Err(error) => return Err(Error::Entry { index: entry.index, reason: error.to_string() }),
    };
    let RequestHeader { username, auth_revision, .. } = request.header.clone().unwrap_or_default();
    let command = |operation| Command {
        user: username,
        auth_revision,
        by_member: is_preauthorized(&operation),
        operation: Some(operation),
        ..Command::default()
    };
    Ok(operation(request).map(command))
}

/// Recognizes a v2 request by its first fields: an ID, a method, and a path that starts with `/`.
fn is_v2_request(mut data: &[u8]) -> bool {
    const METHOD: u8 = 2 << 3 | 2;
    const PATH: u8 = 3 << 3 | 2;
    let mut next_field = || {
        let tag = prost::encoding::decode_varint(&mut data).ok()?;
        let number = prost::encoding::decode_varint(&mut data).ok()?;
        let text = match tag & 7 {
            2 => data.split_off(..usize::try_from(number).ok()?)?,
            _ => &[],
        };
        Some((tag, text))
    };
    let fields = [next_field(), next_field(), next_field()];
    let has = |field: u8, test: fn(&[u8]) -> bool| {
        fields.iter().flatten().any(|(tag, text)| *tag == u64::from(field) && test(text))
    };
    has(METHOD, |method| method.is_ascii()) && has(PATH, |path| path.starts_with(b"/"))
}

/// Extracts the operation, testing the fields in the same order as etcd.
fn operation(request: InternalRaftRequest) -> Option<Operation> {
    if request.put.is_some() {
        return request.put.map(Operation::Put);
    }
    if request.delete_range.is_some() {
        return request.delete_range.map(Operation::DeleteRange);
    }
    if request.txn.is_some() {
        return request.txn.map(Operation::Txn);
    }
    if request.compaction.is_some() {
        return request.compaction.map(Operation::Compact);
    }
    if request.lease_grant.is_some() {
        return request.lease_grant.map(clamp_ttl).map(Operation::LeaseGrant);
    }
    if request.lease_revoke.is_some() {
        // No lease has ID 0, so revoking it is a no-op in etcd.
        return request.lease_revoke.filter(|req| req.id != 0).map(Operation::LeaseRevoke);
    }
    if request.lease_checkpoint.is_some() {
        return request.lease_checkpoint.map(Operation::LeaseCheckpoint);
    }
    match &request.alarm {
        Some(alarm) => alarm_op(alarm),
        None => auth_op(request),
    }
}

fn clamp_ttl(request: LeaseGrantRequest) -> LeaseGrantRequest {
    LeaseGrantRequest { ttl: request.ttl.max(TTL_MIN_SECS), ..request }
}

/// Converts an alarm request. `GET` does not modify the state.
fn alarm_op(request: &AlarmRequest) -> Option<Operation> {
    match AlarmAction::try_from(request.action) {
        Ok(AlarmAction::Activate | AlarmAction::Deactivate) => Some(Operation::Alarm(*request)),
        Ok(AlarmAction::Get) | Err(_) => None,
    }
}

/// Converts changes to users, roles and the auth switch. Reads, logins, and cluster version and
/// member requests do not modify the state.
fn auth_op(request: InternalRaftRequest) -> Option<Operation> {
    let changes = [
        request.auth_enable.map(Operation::AuthEnable),
        request.auth_disable.map(Operation::AuthDisable),
        request.auth_user_add.map(Operation::UserAdd),
        request.auth_user_delete.map(Operation::UserDelete),
        request.auth_user_change_password.map(Operation::UserChangePassword),
        request.auth_user_grant_role.map(Operation::UserGrantRole),
        request.auth_user_revoke_role.map(Operation::UserRevokeRole),
        request.auth_role_add.map(Operation::RoleAdd),
        request.auth_role_delete.map(Operation::RoleDelete),
        request.auth_role_grant_permission.map(Operation::RoleGrantPermission),
        request.auth_role_revoke_permission.map(Operation::RoleRevokePermission),
    ];
    changes.into_iter().flatten().next()
}

/// Returns whether etcd authorizes the operation only before proposing it, and not at apply time.
fn is_preauthorized(operation: &Operation) -> bool {
    matches!(operation, Operation::Compact(_) | Operation::LeaseGrant(_))
}
