//! Command-line entry point for the server and for the tools that read and write its files.

// Its `eprint!` and `eprintln!` escape control sequences.
#[macro_use]
extern crate base;

mod admin;
mod audit;
mod backup;
mod capacity;
mod cluster_restore;
pub mod config;
mod encryption;
mod etcdutl;
mod history;
mod new_member;
mod point_in_time;
mod progress;
mod read_mode;
mod scratch;
mod serve;
mod session;
mod snapshot;
mod target;
mod upgrade;
mod version;

pub use crate::config::USAGE;
pub use etcdutl::run as etcdutl;

use std::{ffi::OsString, process::ExitCode};

use clap::CommandFactory;
use serde_json::Map;

use crate::config::{Action, Config};
use base::{
    telemetry,
    tool::{succeed, suggestion},
};

/// Exit status of Go's `flag` package for invalid flags.
const USAGE_EXIT: u8 = 2;

/// Runs a member or one of the data tools. Invalid server flags are reported as etcd reports them.
/// `other_commands` are extra suggestions for a mistyped command.
///
/// # Errors
/// Fails if the command is unknown or the tool fails.
pub fn run(args: Vec<OsString>, other_commands: &[&'static str]) -> anyhow::Result<ExitCode> {
    base::permissions::restrict_umask();
    match args.first().and_then(|first| first.to_str()) {
        Some("snapshot") => return snapshot::run(args),
        Some("version") => return version::run(args),
        Some(name) if admin::COMMANDS.contains(&name) => return admin::run(args),
        Some(name) if name.starts_with(char::is_alphabetic) => {
            return Err(unknown_command(name, other_commands));
        }
        Some(_) | None => {}
    }
    match Config::from_args(args) {
        Ok(Action::Print(text)) => Ok(succeed(&text)),
        Ok(Action::Serve(config, warnings)) => Ok(serve::run(*config, &warnings)),
        Err(error) => Ok(report_config_error(&error)),
    }
}

/// Describes the server's flags and this crate's commands, for completions and man pages.
pub fn command() -> clap::Command {
    let own = [
        snapshot::Arguments::command().name("snapshot"),
        version::Arguments::command().name("version"),
    ];
    clap::Command::new("orrery")
        .about("A distributed key-value store with the etcd v3 API")
        .after_help(
            "Without a command, starts a member. Each flag has an ETCD_* environment variable.",
        )
        .disable_help_subcommand(true)
        .args(config::arguments())
        .subcommands(admin::Command::command().get_subcommands().cloned())
        .subcommands(own)
}

/// Builds the error for an unknown command. The message starts with etcd's.
fn unknown_command(name: &str, other_commands: &[&'static str]) -> anyhow::Error {
    let names = ["completion", "help", "snapshot", "version"]
        .iter()
        .chain(&admin::COMMANDS)
        .chain(other_commands);
    let cli = clap::Command::new("orrery").disable_help_subcommand(true);
    let parsed =
        cli.subcommands(names.map(clap::Command::new)).try_get_matches_from(["orrery", name]);
    let hint = parsed.err().map(|error| suggestion(&error)).filter(|hint| !hint.is_empty());
    let hint = hint.as_deref().unwrap_or("; `orrery help` lists the commands");
    anyhow::anyhow!("{name:?} is not a valid flag or command{hint}")
}

/// Reports a configuration error as etcd does: a malformed flag prints the usage and exits with
/// status 2; an invalid value is logged and exits with status 1.
fn report_config_error(error: &config::Error) -> ExitCode {
    if error.is_usage() {
        eprintln!("{error}\n{}", USAGE);
        return ExitCode::from(USAGE_EXIT);
    }
    let mut fields = Map::new();
    if let config::Error::Shadowed(variable) = error {
        fields.insert("environment-variable".to_owned(), variable.clone().into());
        telemetry::log_always("fatal", &error.to_string(), &fields);
        return ExitCode::FAILURE;
    }
    fields.insert("error".to_owned(), error.to_string().into());
    if let Some(setting) = error.setting() {
        fields.insert("about".to_owned(), setting.into());
    }
    telemetry::log_always("warn", "failed to verify flags", &fields);
    ExitCode::FAILURE
}
