//! The command line of a member, and of the tools that read and write its files.

mod adopt;
mod care;
mod consistency;
mod credentials;
mod discovery;
mod doors;
mod ended;
mod etcdutl;
mod features;
mod healing;
mod identity;
mod member;
mod new_member;
mod ports;
mod progress;
mod serve;
mod snapshot;
mod upkeep;
mod wal_dir;

pub use etcdutl::run as etcdutl;

use std::{ffi::OsString, process::ExitCode};

use serde_json::Map;

use crate::config::{self, Asked, Config};
use base::{telemetry, tool::print};

/// The exit status of Go's flag package for wrong flags.
const USAGE_EXIT: u8 = 2;

/// Runs a member, or one of the tools that read its files. Mistakes in a member's flags are
/// reported as etcd reports them.
///
/// # Errors
/// What went wrong in a tool.
pub fn run(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    base::permissions::restrict_umask();
    if arguments.first().is_some_and(|first| first == "snapshot") {
        return snapshot::run(arguments);
    }
    if arguments.first().is_some_and(|first| care::WORDS.iter().any(|word| first == word)) {
        return care::run(arguments);
    }
    match Config::of_process(arguments) {
        Ok(Asked::Print(text)) => Ok(print(&text)),
        Ok(Asked::Serve(config, warnings)) => Ok(serve::run(*config, &warnings)),
        Err(error) => Ok(refuse(&error)),
    }
}

/// Refuses as etcd does: malformed flags with the usage and exit status 2, an invalid value with a
/// line in the log and exit status 1.
fn refuse(error: &config::Error) -> ExitCode {
    if error.is_usage() {
        eprintln!("{error}\n{}", config::USAGE);
        return ExitCode::from(USAGE_EXIT);
    }
    let mut fields = Map::new();
    if let config::Error::Shadowed(variable) = error {
        fields.insert("environment-variable".to_owned(), variable.clone().into());
        telemetry::say("fatal", &error.to_string(), &fields);
        return ExitCode::FAILURE;
    }
    fields.insert("error".to_owned(), error.to_string().into());
    if let Some(about) = error.about() {
        fields.insert("about".to_owned(), about.into());
    }
    telemetry::say("warn", "failed to verify flags", &fields);
    ExitCode::FAILURE
}
