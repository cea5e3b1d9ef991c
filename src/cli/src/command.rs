//! An entry of the table of commands.

use std::{ffi::OsString, process::ExitCode};

use clap::CommandFactory;

/// A command's entry point. The arguments start with the command's name.
type Run = fn(Vec<OsString>) -> anyhow::Result<ExitCode>;

/// A command of the `orrery` binary.
#[derive(Clone, Copy)]
pub struct Command {
    pub name: &'static str,
    pub run: Run,
    definition: Option<fn() -> clap::Command>,
}

impl Command {
    /// Returns a command for users, whose arguments are `A`.
    pub const fn new<A: CommandFactory>(name: &'static str, run: Run) -> Command {
        Command { name, run, definition: Some(A::command) }
    }

    /// Returns a command that only Orrery runs. It is in no completion, man page or suggestion.
    pub const fn internal(name: &'static str, run: Run) -> Command {
        Command { name, run, definition: None }
    }

    /// Describes the command's arguments, unless it is internal.
    pub fn definition(&self) -> Option<clap::Command> {
        self.definition.map(|definition| definition().name(self.name))
    }
}
