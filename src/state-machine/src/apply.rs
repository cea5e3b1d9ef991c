//! Applies one command. An active alarm, the permission check or the command's own validation may
//! reject it, in which case nothing changes.

use super::{
    ApplyError, Rejection, Reply, alarm,
    command::{State, dispatch},
    migration,
    permission::{self, Authorizer},
};
use orrery_proto::command::Command;
use orrery_storage::Batch;
use orrery_tables::{
    auth::{self, Rules},
    lease,
    mvcc::Events,
};

/// The side effects of a command, other than its row changes.
pub(super) struct Effects {
    pub(super) reply: Reply,
    pub(super) events: Events,
    pub(super) leases: Vec<lease::Change>,
    pub(super) members_changed: bool,
    pub(super) alarms_changed: bool,
    pub(super) connections_changed: bool,
    pub(super) auth: Vec<auth::Change>,
}

impl Effects {
    pub(super) fn done() -> Effects {
        Effects {
            reply: Reply::Done,
            events: Events::default(),
            leases: Vec::new(),
            members_changed: false,
            alarms_changed: false,
            connections_changed: false,
            auth: Vec::new(),
        }
    }

    /// Reports a change to the membership or a cluster-wide setting.
    pub(super) fn members_changed() -> Effects {
        Effects { members_changed: true, ..Effects::done() }
    }

    pub(super) fn connections_changed() -> Effects {
        Effects { connections_changed: true, ..Effects::done() }
    }
}

/// Applies `command` to `state`. The outer error is fatal; the inner one is the command's reply.
pub(super) fn apply(
    state: State<'_, '_>,
    command: Command,
) -> Result<Result<Effects, Rejection>, orrery_storage::Error> {
    match check_and_apply(state, command) {
        Ok(effects) => Ok(Ok(effects)),
        Err(ApplyError::Rejected(rejection)) => Ok(Err(rejection)),
        Err(ApplyError::Storage(error)) => Err(error),
    }
}

fn check_and_apply(state: State<'_, '_>, command: Command) -> Result<Effects, ApplyError> {
    if let Some(operation) = &command.operation {
        migration::check(state.standby, operation)?;
        alarm::check(state.alarms, operation)?;
    }
    authorize(state.batch, state.rules, &command)?;
    let malformed = Rejection::Malformed("command has no operation");
    let mut operation = command.operation.ok_or(malformed)?;
    if !state.is_awaited {
        super::unread::remove_reads(&mut operation);
    }
    dispatch(operation, state)
}

/// Authorizes the caller against the state at apply time, regardless of which member admitted the
/// request.
fn authorize(batch: &Batch<'_>, rules: &Rules, command: &Command) -> Result<(), ApplyError> {
    if !rules.state().enabled {
        return Ok(());
    }
    let (Some(caller), Some(operation)) = (permission::caller(command), &command.operation) else {
        return Ok(());
    };
    Ok(Authorizer::new(rules, caller, batch).command(operation)?)
}
