//! What a command is. Its message is in `proto/orrery/command.proto`, everything else in one `impl
//! Replicated` next to its subject; the compiler reports a missing one.

use std::sync::Arc;

use super::{
    Failure, Reply,
    apply::Effects,
    prefix_quota::{self, Changes},
    rate_limit::Accounting,
};
use crate::{
    alarm::Alarms,
    auth::Rules,
    lease,
    mvcc::{Edit, Head},
    storage::Batch,
};
use base::{
    proto::{
        command::{Command, command::Operation},
        connect::Standby,
    },
    types::{Format, RequestKind},
};

/// A command that every member carries out.
pub(super) trait Replicated: Sized {
    const ABOUT: About;

    /// The format of this very command. A command that gains a field, or another meaning, names the
    /// newer format where it uses them: an older release would skip the field without notice.
    fn format(&self) -> Format {
        Self::ABOUT.format
    }

    /// Makes all checks before the first change, so a refused command leaves nothing in the batch.
    fn carry_out(self, state: State<'_, '_>) -> Result<Effects, Failure>;
}

/// The state that the previous commands have left, which each command updates.
pub(super) struct State<'a, 'b> {
    /// The rows, with the changes that are still to be written.
    pub(super) batch: &'a mut Batch<'b>,
    pub(super) head: &'a mut Head,
    pub(super) alarms: &'a mut Alarms,
    pub(super) rules: &'a mut Arc<Rules>,
    pub(super) standby: &'a mut Standby,
    pub(super) accounting: &'a mut Accounting,
    /// Index of the entry that holds the command.
    pub(super) index: u64,
}

/// What must be known about a command before it is carried out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct About {
    /// The name under which it is counted and timed; `None` for what etcd does not time either:
    /// changes of the membership.
    pub kind: Option<RequestKind>,
    pub(super) reach: Reach,
    pub(super) space: Space,
    pub(super) right: Right,
    /// The oldest format whose programs carry the command out in the same way.
    pub format: Format,
}

/// Which members carry it out: completely, or not at all. Commands that members without keys carry
/// out use nothing that those don't have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reach {
    /// All members.
    Cluster,
    /// Members that hold keys.
    Keys,
}

/// What it may do to keys and leases, which alarms can forbid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Space {
    Takes,
    TakesNone,
    /// It does not touch them.
    Outside,
}

/// Which callers may ask for it while authentication is enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Right {
    /// Callers that may write the keys that it names (`permission.rs`).
    ToKeys,
    User,
    Root,
    /// Members propose it, or the edge has checked the caller.
    Judged,
}

impl About {
    /// About connected clusters. They hold secrets and keys, so witnesses pass over them.
    pub(super) const CONNECTIONS: About =
        About { reach: Reach::Keys, format: Format::CONNECTS, ..About::cluster(None) };

    fn of<C: Replicated>(command: &C) -> About {
        About { format: command.format(), ..C::ABOUT }
    }

    /// About keys, leases and tokens.
    pub(super) const fn store(kind: RequestKind, space: Space, right: Right) -> About {
        About { kind: Some(kind), reach: Reach::Keys, space, right, format: Format::FIRST }
    }

    /// About users and roles.
    pub(super) const fn users(kind: RequestKind) -> About {
        About::store(kind, Space::Outside, Right::Root)
    }

    /// About members, and what they agree on.
    pub(super) const fn cluster(kind: Option<RequestKind>) -> About {
        let (reach, space, right) = (Reach::Cluster, Space::Outside, Right::Judged);
        About { kind, reach, space, right, format: Format::FIRST }
    }
}

macro_rules! commands {
    ($($command:ident $name:literal)*) => {
        pub fn about(operation: &Operation) -> About {
            match operation {
                $(Operation::$command(command) => About::of(command),)*
            }
        }

        /// The name of a command in spans and logs.
        pub fn name_of(operation: &Operation) -> &'static str {
            match operation {
                $(Operation::$command(_) => $name,)*
            }
        }

        pub(super) fn carry_out(
            operation: Operation,
            state: State<'_, '_>,
        ) -> Result<Effects, Failure> {
            match operation {
                $(Operation::$command(command) => command.carry_out(state),)*
            }
        }
    };
}

base::each_command!(commands);

/// A command of a member's own that enters the log without the proposer, which alone knows whether
/// all members can carry out a newer one.
///
/// # Panics
/// If some release does not know it: that would split the members' data.
pub fn known_to_every_release(operation: Operation) -> Command {
    assert_eq!(about(&operation).format, Format::FIRST, "{} is newer", name_of(&operation));
    Command { operation: Some(operation), by_member: true, ..Command::default() }
}

impl State<'_, '_> {
    /// Refuses changes that would exceed a storage limit.
    pub(super) fn check_limits<'a>(
        &self,
        changes: impl FnOnce() -> Changes<'a>,
    ) -> Result<(), Failure> {
        let Accounting { set, usage, .. } = &*self.accounting;
        prefix_quota::enforce((self.batch, *self.head), (set, usage), changes)
    }

    /// Makes the changes of one revision, which can no longer be refused.
    pub(super) fn edit(
        self,
        change: impl FnOnce(&mut Edit<'_, '_>) -> Result<(Reply, Vec<lease::Change>), Failure>,
    ) -> Result<Effects, Failure> {
        let State { batch, head, .. } = self;
        let mut edit = Edit::new(batch, *head);
        let (reply, leases) = change(&mut edit)?;
        let (before, events);
        (before, (*head, events)) = (head.revision, edit.finish());
        reuse_revision(head, before);
        Ok(Effects { reply, events, leases, ..Effects::done() })
    }
}

/// Does nothing in a release build.
fn reuse_revision(_head: &mut Head, _before: base::types::Revision) {
    fail::fail_point!("revision-reused", _head.revision.get() % 100 == 0, |_| {
        _head.revision = _before;
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The commands that every release carries out.
    const FIRST: &str = "put delete_range txn compact lease_grant lease_revoke lease_checkpoint \
        bootstrap member_add member_remove member_update member_promote member_publish \
        auth_enable auth_disable authenticate user_add user_delete user_change_password \
        user_grant_role user_revoke_role role_add role_delete role_grant_permission \
        role_revoke_permission alarm cluster_version_set downgrade_set force_new_cluster \
        account_set timing_set";

    /// Members of earlier releases skip a command that they don't know. One that was proposed to
    /// them would split the data for good.
    #[test]
    fn a_newer_command_has_a_newer_format() {
        macro_rules! of_the_first_format {
            ($($command:ident $name:literal)*) => {
                [$(($name, about(&Operation::$command(Default::default())).format)),*]
            };
        }
        let commands = base::each_command!(of_the_first_format);
        let first = commands.iter().filter(|(_, format)| *format == Format::FIRST);
        let first: Vec<&str> = first.map(|(name, _)| *name).collect();
        assert_eq!(first.join(" "), FIRST);
    }

    #[test]
    fn an_old_command_is_newer_only_where_it_has_its_new_meaning() {
        struct Extended(Option<u64>);

        impl Replicated for Extended {
            const ABOUT: About = About::cluster(None);

            fn format(&self) -> Format {
                self.0.map_or(Format::FIRST, |_| Format(3))
            }

            fn carry_out(self, _: State<'_, '_>) -> Result<Effects, Failure> {
                Ok(Effects::done())
            }
        }
        let formats = [None, Some(1)].map(|field| About::of(&Extended(field)).format);
        assert_eq!(formats, [Format::FIRST, Format(3)]);
    }

    #[test]
    #[should_panic(expected = "format_set is newer")]
    fn a_newer_command_can_not_bypass_the_proposer() {
        known_to_every_release(Operation::FormatSet(Default::default()));
    }
}
