//! Records who changed what, while auditing is enabled.

use bytes::Bytes;

use super::{
    ApplyError, Rejection,
    apply::{self, Effects},
    command::{ApplyScope, CommandInfo, Replicated, State, command_info, command_name},
};
use orrery_audit::record::NewRecord;
use orrery_proto::{
    Format,
    audit::{AuditPosition, AuditRecord, AuditSet},
    command::{Command, command::Operation},
    connect::mirror::Change,
    etcdserverpb::{TxnRequest, request_op::Request},
    throughput::Budgets,
};
use orrery_storage::{Batch, Rows};
use orrery_tables::{auth, membership};
use orrery_types::Revision;

/// A longer subject, such as the key of a rejected write, is cut.
const SUBJECT_BYTES_MAX: usize = 1024;

/// The audit state between two entries.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Auditing {
    is_enabled: bool,
    position: AuditPosition,
}

/// What is known of a command's record before it is applied.
pub(super) struct Draft {
    record: NewRecord,
    /// Whether the command has a record even if it changes no key.
    is_change: bool,
}

impl Replicated for AuditSet {
    const INFO: CommandInfo = CommandInfo {
        scope: ApplyScope::Keys,
        format: Format::AUDIT,
        ..CommandInfo::cluster(None)
    };

    fn apply(self, State { batch, .. }: State<'_, '_>) -> Result<Effects, ApplyError> {
        membership::table::put_audit_settings(batch, &AuditSet { unix_ms: 0, ..self });
        Ok(Effects::members_changed())
    }
}

impl Auditing {
    pub(super) fn read(rows: &dyn Rows) -> Result<Auditing, orrery_storage::Error> {
        Ok(Auditing {
            is_enabled: membership::table::audit_settings(rows)?.enabled,
            position: orrery_audit::position(rows)?,
        })
    }

    /// Applies `command`, and returns the draft of its record if it is audited.
    pub(super) fn apply(
        &mut self,
        state: State<'_, '_>,
        mut command: Command,
    ) -> Result<(Result<Effects, Rejection>, Option<Draft>), orrery_storage::Error> {
        let was_enabled = self.is_enabled;
        if let Some(Operation::AuditSet(set)) = &command.operation {
            self.is_enabled = set.enabled;
            if set.enabled && !was_enabled {
                self.position.unix_ms = set.unix_ms;
            }
        }
        if !was_enabled && !self.is_enabled {
            return Ok((apply::apply(state, command)?, None));
        }
        if let Some(stamp) = &command.stamp {
            self.position.unix_ms = stamp.unix_ms;
        }
        if lacks_origin(&command, state.batch)? {
            return Ok((Err(Rejection::OriginMissing), None));
        }
        let draft = Draft::new(&mut command, state.index);
        Ok((apply::apply(state, command)?, draft))
    }

    /// Stores the record of a command that left the store at `revision`, if it needs one.
    pub(super) fn record(
        &mut self,
        batch: &mut Batch<'_>,
        Draft { mut record, is_change }: Draft,
        effects: &Result<Effects, Rejection>,
        revision: Revision,
    ) {
        match effects {
            Ok(effects) if !effects.events.is_empty() => {
                record.keys = effects.events.len() as u64;
                // The revision's rows name the keys.
                if !is_change {
                    record.subject = Bytes::new();
                }
            }
            Ok(_) if is_change => {}
            // Clients repeat these requests, and the cluster's own commands often lose a race.
            Ok(_) | Err(Rejection::Auth(auth::Rejection::OldRevision)) => return,
            Err(_) if record.origin.is_none() => return,
            Err(rejection) => record.error = format!("{rejection:?}"),
        }
        self.position.sequence += 1;
        record.subject.truncate(SUBJECT_BYTES_MAX);
        let AuditPosition { sequence, unix_ms } = self.position;
        orrery_audit::put(batch, NewRecord { sequence, unix_ms, ..record }, revision);
    }

    /// Stores the position, if it has changed since `before`.
    pub(super) fn store(&self, batch: &mut Batch<'_>, before: &Auditing) {
        if self.position != before.position {
            orrery_audit::put_position(batch, self.position);
        }
    }
}

/// Returns whether a client's command was proposed by a member that did not know yet that auditing
/// is enabled. After a restore, members of earlier releases are admitted until the format is active
/// again, and they would apply the command. So would a witness, if it is not about keys.
fn lacks_origin(command: &Command, rows: &dyn Rows) -> Result<bool, orrery_storage::Error> {
    let is_about_keys = |operation| command_info(operation).scope == ApplyScope::Keys;
    Ok(command.origin.is_none()
        && !command.by_member
        && command.operation.as_ref().is_some_and(is_about_keys)
        && membership::table::format(rows)? >= Format::AUDIT)
}

impl Draft {
    /// Takes the origin out of `command`. Returns `None` if the command never has a record.
    fn new(command: &mut Command, index: u64) -> Option<Draft> {
        let operation = command.operation.as_ref()?;
        let (subject, is_change) = match operation {
            // Logins are events of the member that checks the password.
            Operation::LeaseCheckpoint(_) | Operation::Authenticate(_) => return None,
            Operation::ClosedTimestamp(_) => return None,
            Operation::Put(put) => (put.key.clone(), false),
            Operation::DeleteRange(delete) => (delete.key.clone(), false),
            Operation::Txn(txn) => (first_written_key(txn).unwrap_or_default(), false),
            Operation::Mirror(mirror) => match mirror.change.as_ref()? {
                Change::Users(_) => ("users and roles".into(), true),
                Change::Floor(revision) => (format!("compaction at {revision}").into(), true),
                Change::End(_) => ("a copy of all keys".into(), true),
                _ => (Bytes::new(), false),
            },
            other => (subject(other).into(), true),
        };
        let operation = match operation {
            Operation::LeaseRevoke(_) if command.by_member => AuditRecord::LEASE_EXPIRE,
            other => command_name(other),
        };
        let origin = command.origin.take();
        let user = if command.by_member { String::new() } else { command.user.clone() };
        let record = NewRecord { index, operation, origin, user, subject, ..NewRecord::default() };
        Some(Draft { record, is_change })
    }
}

fn first_written_key(txn: &TxnRequest) -> Option<Bytes> {
    txn.success.iter().chain(&txn.failure).find_map(|op| match op.request.as_ref()? {
        Request::RequestPut(put) => Some(put.key.clone()),
        Request::RequestDeleteRange(delete) => Some(delete.key.clone()),
        Request::RequestTxn(_) | Request::RequestRange(_) => None,
    })
}

fn budgets_subject(budgets: &Budgets) -> String {
    let tenants = Vec::from_iter(budgets.containers.iter().map(|tenant| &tenant.name));
    let quotas = Vec::from_iter(budgets.limits.iter().map(|quota| &quota.prefix));
    format!("tenants {tenants:?}, quotas {quotas:?}")
}

/// Names what a command addresses. Fields are picked one by one, so that no secret gets in.
fn subject(operation: &Operation) -> String {
    use Operation as O;
    let text = |bytes: &[u8]| match str::from_utf8(bytes) {
        Ok(text) => format!("{text:?}"),
        Err(_) => format!("\"{}\"", bytes.escape_ascii()),
    };
    let range = |key: &[u8], end: &[u8]| format!("{} to {}", text(key), text(end));
    match operation {
        O::Compact(compaction) => compaction.revision.to_string(),
        O::LeaseGrant(grant) => format!("{:x}", grant.id),
        O::LeaseRevoke(revoke) => format!("{:x}", revoke.id),
        O::MemberAdd(add) => add.member.as_ref().map_or_else(String::new, |member| {
            format!("{:x} at {}", member.id, member.peer_ur_ls.join(","))
        }),
        O::MemberUpdate(update) => format!("{:x} at {}", update.id, update.peer_ur_ls.join(",")),
        O::MemberRemove(remove) => format!("{:x}", remove.id),
        O::MemberPromote(promote) => format!("{:x}", promote.id),
        O::MemberPublish(publish) => format!("{:x} as {}", publish.id, publish.name),
        O::WantedSet(wanted) => wanted.names.join(","),
        O::UserAdd(user) => user.name.clone(),
        O::UserDelete(user) => user.name.clone(),
        O::UserChangePassword(user) => user.name.clone(),
        O::UserGrantRole(grant) => format!("{}: {}", grant.user, grant.role),
        O::UserRevokeRole(revoke) => format!("{}: {}", revoke.name, revoke.role),
        O::RoleAdd(role) => role.name.clone(),
        O::RoleDelete(role) => role.role.clone(),
        O::RoleGrantPermission(grant) => grant.perm.as_ref().map_or_else(String::new, |perm| {
            let kind = perm.perm_type().as_str_name();
            let range = range(&perm.key, &perm.range_end);
            format!("{}: {kind} {range}", grant.name)
        }),
        O::RoleRevokePermission(revoke) => {
            format!("{}: {}", revoke.role, range(&revoke.key, &revoke.range_end))
        }
        O::Alarm(alarm) => {
            let action = alarm.action().as_str_name();
            let kind = alarm.alarm().as_str_name();
            format!("{action} {kind} of {:x}", alarm.member_id)
        }
        O::ClusterVersionSet(set) => set.to.clone(),
        O::DowngradeSet(set) => set.target.clone(),
        O::CapacitySet(set) => set.to_string(),
        O::ReadModeSet(set) => set.mode().name().to_owned(),
        O::FormatSet(set) => set.to.to_string(),
        O::ConnectionSet(set) => {
            set.connection.as_ref().map_or_else(String::new, |c| c.name.clone())
        }
        O::ConnectionRemove(remove) => remove.name.clone(),
        O::StageSet(set) => set.to().as_str_name().to_owned(),
        O::AuditSet(AuditSet { enabled: false, .. }) => "disabled".to_owned(),
        O::AuditSet(set) => {
            let prefixes = Vec::from_iter(set.read_prefixes.iter().map(|prefix| text(prefix)));
            format!("enabled, reads [{}]", prefixes.join(", "))
        }
        O::AuthEnable(_) | O::AuthDisable(_) | O::Bootstrap(_) | O::ForceNewCluster(_) => {
            String::new()
        }
        O::BudgetsSet(set) => set.budgets.as_ref().map_or_else(String::new, budgets_subject),
        O::AccountSet(_) | O::TimingSet(_) => String::new(),
        O::Put(_) | O::DeleteRange(_) | O::Txn(_) | O::Mirror(_) => String::new(),
        O::LeaseCheckpoint(_) | O::Authenticate(_) | O::ClosedTimestamp(_) => String::new(),
    }
}
