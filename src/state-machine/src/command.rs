//! The command trait and its dispatch. A command consists of a message in
//! `proto/orrery/command.proto` and one `impl Replicated` in the module of its subject. A missing
//! impl is a compile error.

use std::sync::Arc;

use super::{
    ApplyError, Reply,
    apply::Effects,
    prefix_quota::{self, Changes},
    rate_limit::Accounting,
};
use orrery_proto::{
    Format,
    command::{Command, command::Operation},
    connect::Standby,
};
use orrery_storage::Batch;
use orrery_tables::{
    alarm::Alarms,
    auth::Rules,
    lease,
    mvcc::{Head, WriteTxn},
};
use orrery_types::RequestKind;

/// A command that is replicated through the Raft log.
pub(super) trait Replicated: Sized {
    const INFO: CommandInfo;

    /// Returns the format that this instance requires. A command that gains a field or a new
    /// meaning must return the newer format when it uses them, because an older release would
    /// silently ignore the field.
    fn format(&self) -> Format {
        Self::INFO.format
    }

    /// Returns whether this instance may change users, roles or whether authentication is enabled.
    /// A member applies such a command only once it would apply it again after a crash.
    fn changes_access(&self) -> bool {
        Self::INFO.changes_access
    }

    /// Applies the command. All checks must precede the first change, so that a rejected command
    /// leaves the batch untouched.
    fn apply(self, state: State<'_, '_>) -> Result<Effects, ApplyError>;
}

/// The mutable state that a command is applied to.
pub(super) struct State<'a, 'b> {
    /// The store, including changes not yet written.
    pub(super) batch: &'a mut Batch<'b>,
    pub(super) head: &'a mut Head,
    pub(super) alarms: &'a mut Alarms,
    pub(super) rules: &'a mut Arc<Rules>,
    pub(super) standby: &'a mut Standby,
    pub(super) accounting: &'a mut Accounting,
    /// Log index of the command.
    pub(super) index: u64,
    /// Whether anybody receives the command's reply.
    pub(super) is_awaited: bool,
}

/// Properties of a command that are needed before it is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommandInfo {
    /// The metrics label; `None` for membership changes, which etcd does not time either.
    pub kind: Option<RequestKind>,
    pub(super) scope: ApplyScope,
    pub(super) space: SpaceUse,
    pub(super) permission: RequiredPermission,
    /// The oldest format whose releases apply the command identically.
    pub format: Format,
    /// See [`Replicated::changes_access`].
    pub changes_access: bool,
}

/// The members that apply a command. A member applies it fully or not at all, so commands that
/// witnesses apply must use only tables that witnesses store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ApplyScope {
    /// All members.
    Cluster,
    /// Members that store keys.
    Keys,
}

/// A command's effect on the space used by keys and leases, for alarm checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SpaceUse {
    Grows,
    NoGrowth,
    /// The command is not subject to alarms.
    Exempt,
}

/// The permission that a command requires while authentication is enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequiredPermission {
    /// Write permission on the affected keys (see `permission.rs`).
    KeyWrite,
    User,
    Root,
    /// None at apply time: the command is internal, or the API layer has authorized it.
    None,
}

impl CommandInfo {
    /// For migration commands. They carry credentials and keys, so witnesses skip them.
    pub(super) const MIGRATION: Self =
        Self { scope: ApplyScope::Keys, format: Format::MIGRATION, ..Self::cluster(None) };

    fn new<C: Replicated>(command: &C) -> Self {
        Self { format: command.format(), changes_access: command.changes_access(), ..C::INFO }
    }

    /// For commands on keys, leases and tokens.
    pub(super) const fn store(
        kind: RequestKind,
        space: SpaceUse,
        permission: RequiredPermission,
    ) -> Self {
        Self {
            kind: Some(kind),
            scope: ApplyScope::Keys,
            space,
            permission,
            format: Format::FIRST,
            changes_access: false,
        }
    }

    /// For commands on users and roles.
    pub(super) const fn auth(kind: RequestKind) -> Self {
        Self {
            changes_access: true,
            ..Self::store(kind, SpaceUse::Exempt, RequiredPermission::Root)
        }
    }

    /// For commands on the membership and cluster-wide settings.
    pub(super) const fn cluster(kind: Option<RequestKind>) -> Self {
        let scope = ApplyScope::Cluster;
        let space = SpaceUse::Exempt;
        let permission = RequiredPermission::None;
        Self { kind, scope, space, permission, format: Format::FIRST, changes_access: false }
    }
}

macro_rules! commands {
    ($($command:ident $name:literal)*) => {
        pub fn command_info(operation: &Operation) -> CommandInfo {
            match operation {
                $(Operation::$command(command) => CommandInfo::new(command),)*
            }
        }

        /// Returns the command's name for spans and logs.
        pub fn command_name(operation: &Operation) -> &'static str {
            match operation {
                $(Operation::$command(_) => $name,)*
            }
        }

        pub(super) fn dispatch(
            operation: Operation,
            state: State<'_, '_>,
        ) -> Result<Effects, ApplyError> {
            match operation {
                $(Operation::$command(command) => apply_declared(command, state),)*
            }
        }
    };
}

orrery_proto::each_command!(commands);

/// Applies `command`. Debug builds check that it changes access only if it says so.
fn apply_declared(command: impl Replicated, state: State<'_, '_>) -> Result<Effects, ApplyError> {
    if !cfg!(debug_assertions) || command.changes_access() {
        return command.apply(state);
    }
    let before = Arc::clone(state.rules);
    let rules = state.rules;
    let effects = command.apply(State { rules: &mut *rules, ..state });
    assert!(Arc::ptr_eq(&before, rules), "a command has changed access without declaring it");
    effects
}

/// Builds an internal command that is appended to the log without going through the proposer. It
/// must have the first format, since only the proposer checks that all members support a newer one.
///
/// # Panics
/// Panics if some release does not support the operation, as members would diverge.
pub fn baseline_command(operation: Operation) -> Command {
    let format = command_info(&operation).format;
    assert_eq!(format, Format::FIRST, "{} is newer", command_name(&operation));
    Command { operation: Some(operation), by_member: true, ..Command::default() }
}

/// The reply to a write and its lease changes.
type WriteResult = Result<(Reply, Vec<lease::Change>), ApplyError>;

impl State<'_, '_> {
    /// Rejects changes that would exceed a prefix quota.
    pub(super) fn check_quotas<'a>(
        &self,
        changes: impl FnOnce() -> Changes<'a>,
    ) -> Result<(), ApplyError> {
        let Accounting { config, usage, .. } = &*self.accounting;
        prefix_quota::enforce(self.batch, *self.head, config, usage, changes)
    }

    /// Writes one revision. The command must not be rejected from here on.
    pub(super) fn write(
        self,
        change: impl FnOnce(&mut WriteTxn<'_, '_>) -> WriteResult,
    ) -> Result<Effects, ApplyError> {
        let State { batch, head, .. } = self;
        let mut txn = WriteTxn::new(batch, *head);
        let (reply, leases) = change(&mut txn)?;
        let (new_head, events) = txn.finish();
        let before = std::mem::replace(head, new_head).revision;
        reuse_revision(head, before);
        Ok(Effects { reply, events, leases, ..Effects::done() })
    }
}

/// Failpoint hook; a no-op in release builds.
fn reuse_revision(_head: &mut Head, _before: orrery_types::Revision) {
    fail::fail_point!("revision-reused", _head.revision.get() % 100 == 0, |_| {
        _head.revision = _before;
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The commands that every release supports.
    const FIRST: &str = "put delete_range txn compact lease_grant lease_revoke lease_checkpoint \
        bootstrap member_add member_remove member_update member_promote member_publish \
        auth_enable auth_disable authenticate user_add user_delete user_change_password \
        user_grant_role user_revoke_role role_add role_delete role_grant_permission \
        role_revoke_permission alarm cluster_version_set downgrade_set force_new_cluster \
        account_set timing_set";

    /// Older releases skip unknown commands, so proposing one to them would cause permanent
    /// divergence.
    #[test]
    fn new_commands_require_newer_format() {
        macro_rules! formats {
            ($($command:ident $name:literal)*) => {
                [$(($name, command_info(&Operation::$command(Default::default())).format)),*]
            };
        }
        let commands = orrery_proto::each_command!(formats);
        let first = commands.iter().filter(|(_, format)| *format == Format::FIRST);
        let first: Vec<&str> = first.map(|(name, _)| *name).collect();
        assert_eq!(first.join(" "), FIRST);
    }

    #[test]
    fn format_depends_on_fields_used() {
        struct Extended(Option<u64>);

        impl Replicated for Extended {
            const INFO: CommandInfo = CommandInfo::cluster(None);

            fn format(&self) -> Format {
                self.0.map_or(Format::FIRST, |_| Format(3))
            }

            fn apply(self, _: State<'_, '_>) -> Result<Effects, ApplyError> {
                Ok(Effects::done())
            }
        }
        let formats = [None, Some(1)].map(|field| CommandInfo::new(&Extended(field)).format);
        assert_eq!(formats, [Format::FIRST, Format(3)]);
    }

    #[test]
    #[should_panic(expected = "format_set is newer")]
    fn newer_command_cannot_bypass_proposer() {
        baseline_command(Operation::FormatSet(Default::default()));
    }
}
