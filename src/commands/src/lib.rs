//! The commands of the `orrery` binary. They are clients of a running cluster, or work on its
//! snapshots and backups.

// Its `eprint!` and `eprintln!` escape control sequences.
#[macro_use]
extern crate orrery_cli;

mod admin;
mod audit;
mod backup;
mod capacity;
mod certs;
mod chart;
mod completion;
mod encryption;
mod etcdutl;
mod history;
mod members;
mod migration;
mod new_member;
mod rate_limit;
mod read_mode;
mod recover;
mod region;
mod scratch;
mod session;
mod snapshot;
mod status;
mod support_bundle;
mod target;
mod upgrade;
mod version;

pub use etcdutl::run as etcdutl;

use std::{ffi::OsString, process::ExitCode};

use clap::CommandFactory;

use orrery_cli::Command;

/// The commands that parse their own arguments. `admin` has the others.
const COMMANDS: &[Command] = &[
    Command::new::<certs::Arguments>("certs", certs::run),
    Command::new::<completion::Arguments>("completion", completion::run),
    Command::new::<members::Arguments>("members", members::run),
    Command::new::<migration::Arguments>("migrate", migration::run),
    Command::new::<rate_limit::Arguments>("rate-limit", rate_limit::run),
    Command::new::<recover::Arguments>("recover", recover::run),
    Command::new::<region::Arguments>("region", region::run),
    Command::new::<snapshot::Arguments>("snapshot", snapshot::run),
    Command::new::<status::Arguments>("status", status::run),
    Command::new::<support_bundle::Arguments>("support-bundle", support_bundle::run),
    Command::new::<version::Arguments>("version", version::run),
    Command::internal(chart::COMMAND, chart::run),
];

/// Runs the command `name`, which is the first of `args`.
///
/// # Errors
/// Fails if the command is unknown, or fails without printing why.
pub fn run(name: &str, args: Vec<OsString>) -> anyhow::Result<ExitCode> {
    if let Some(command) = commands().find(|command| command.name == name) {
        (command.run)(args)
    } else if <admin::Command as clap::Subcommand>::has_subcommand(name) {
        admin::run(args)
    } else {
        Err(unknown_command(name))
    }
}

fn commands() -> impl Iterator<Item = &'static Command> {
    COMMANDS.iter().chain(orrery_local_cluster::COMMANDS)
}

/// Describes the server's flags and all commands.
fn definition() -> clap::Command {
    clap::Command::new("orrery")
        .about("A distributed key-value store with the etcd v3 API")
        .after_help(
            "Without a command, starts a member. Each flag has an ETCD_* environment variable.",
        )
        .disable_help_subcommand(true)
        .args(orrery_server::config::arguments())
        .subcommands(admin::Command::command().get_subcommands().cloned())
        .subcommands(commands().filter_map(Command::definition))
}

/// Builds the error for an unknown command. The message starts with etcd's.
fn unknown_command(name: &str) -> anyhow::Error {
    let parsed = definition().subcommand(clap::Command::new("help"));
    let error = parsed.try_get_matches_from(["orrery", name]).err();
    let hint = error.map(|error| orrery_cli::suggestion(&error)).filter(|hint| !hint.is_empty());
    let hint = hint.as_deref().unwrap_or("; `orrery help` lists the commands");
    anyhow::anyhow!("{name:?} is not a valid flag or command{hint}")
}
