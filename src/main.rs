//! The `orrery` binary: dispatches to the server or a command.

// Its `eprint!` and `eprintln!` escape control sequences.
#[macro_use]
extern crate orrery_cli;

use std::{ffi::OsString, process::ExitCode};

/// jemalloc returns freed memory to the OS within seconds, for example after large range reads.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The binary acts as etcd's offline tool when it is invoked under this name.
const ETCDUTL: &str = "etcdutl";

/// Reports a tool's error as one line on stderr, with exit status 1.
fn main() -> ExitCode {
    if let Some(commit) = option_env!("ORRERY_COMMIT") {
        orrery_cli::version::set_commit(commit);
    }
    let status = run(orrery_cli::arguments().collect()).unwrap_or_else(|error| {
        // `{:#}` puts the chain of causes on the same line.
        eprintln!("Error: {error:#}");
        ExitCode::FAILURE
    });
    let Some(error) = orrery_cli::print_failure() else { return status };
    eprintln!("Error: the command has run, but its output could not be written: {error}");
    if status == ExitCode::SUCCESS { ExitCode::FAILURE } else { status }
}

fn run(mut args: Vec<OsString>) -> anyhow::Result<ExitCode> {
    if orrery_cli::binary_name() == ETCDUTL {
        return orrery_commands::etcdutl(args);
    }
    if args.first().is_some_and(|first| first == "help") {
        args.remove(0);
        if args.first().is_none_or(|first| first == "help") {
            return Ok(orrery_cli::succeed(orrery_server::config::USAGE));
        }
        args.push("--help".into());
    }
    let first = args.first().and_then(|first| first.to_str());
    match first.filter(|first| first.starts_with(char::is_alphabetic)).map(str::to_owned) {
        Some(command) => orrery_commands::run(&command, args),
        None => Ok(orrery_server::run(args, orrery_allocator::release_free_pages)),
    }
}
