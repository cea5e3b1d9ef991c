//! The server's process: its configuration, startup checks, listeners, signals and exit.

// Its `eprint!` and `eprintln!` escape control sequences.
#[macro_use]
extern crate orrery_cli;

pub mod config;
mod serve;

use std::{ffi::OsString, process::ExitCode};

use serde_json::Map;

use crate::config::{Action, Config, USAGE};

/// Exit status of Go's `flag` package for invalid flags.
const USAGE_EXIT: u8 = 2;

/// Runs a member until it stops. Invalid flags are reported as etcd reports them.
/// `release_free_pages` belongs to the allocator that the binary has chosen.
pub fn run(args: Vec<OsString>, release_free_pages: fn()) -> ExitCode {
    orrery_fs::permissions::restrict_umask();
    match Config::from_args(args) {
        Ok(Action::Print(text)) => orrery_cli::succeed(&text),
        Ok(Action::Serve(config, warnings)) => serve::run(*config, &warnings, release_free_pages),
        Err(error) => report_config_error(&error),
    }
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
        orrery_telemetry::log_always("fatal", &error.to_string(), &fields);
        return ExitCode::FAILURE;
    }
    fields.insert("error".to_owned(), error.to_string().into());
    if let Some(setting) = error.setting() {
        fields.insert("about".to_owned(), setting.into());
    }
    orrery_telemetry::log_always("warn", "failed to verify flags", &fields);
    ExitCode::FAILURE
}
