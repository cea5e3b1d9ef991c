//! Applying one command: an active alarm, the caller's permissions and the command itself may each
//! refuse it, and then nothing has changed.

use super::{
    Failure, Rejection, Reply, alarm,
    command::{State, carry_out},
    migration,
    permission::{self, Judge},
};
use crate::{
    auth::{self, Rules},
    lease,
    storage::{self, Batch},
};
use base::proto::{command::Command, mvccpb::Event};

/// What carrying out a command did, besides changing rows.
pub(super) struct Effects {
    pub(super) reply: Reply,
    pub(super) events: Vec<Event>,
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
            events: Vec::new(),
            leases: Vec::new(),
            members_changed: false,
            alarms_changed: false,
            connections_changed: false,
            auth: Vec::new(),
        }
    }

    /// What members agree on has changed.
    pub(super) fn of_members() -> Effects {
        Effects { members_changed: true, ..Effects::done() }
    }

    pub(super) fn of_connections() -> Effects {
        Effects { connections_changed: true, ..Effects::done() }
    }
}

/// Carries out a command on a state, and updates that.
pub(super) fn apply(
    state: State<'_, '_>,
    command: Command,
) -> Result<Result<Effects, Rejection>, storage::Error> {
    match admit(state, command) {
        Ok(effects) => Ok(Ok(effects)),
        Err(Failure::Rejected(rejection)) => Ok(Err(rejection)),
        Err(Failure::Storage(error)) => Err(error),
    }
}

fn admit(state: State<'_, '_>, command: Command) -> Result<Effects, Failure> {
    if let Some(operation) = &command.operation {
        migration::check(state.standby, operation)?;
        alarm::check(state.alarms, operation)?;
    }
    judge(state.batch, state.rules, &command)?;
    let malformed = Rejection::Malformed("a command without an operation");
    carry_out(command.operation.ok_or(malformed)?, state)
}

/// Checks the caller against the state that the command is applied to, whichever member let it in.
fn judge(batch: &Batch<'_>, rules: &Rules, command: &Command) -> Result<(), Failure> {
    if !rules.state().enabled {
        return Ok(());
    }
    let (Some(asker), Some(operation)) = (permission::asker(command), &command.operation) else {
        return Ok(());
    };
    Ok(Judge::new(rules, asker, batch).command(operation)?)
}
