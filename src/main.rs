//! The `orrery` binary: dispatches to the server or a command-line tool.

// Its `eprint!` and `eprintln!` escape control sequences.
#[macro_use]
extern crate base;

use std::{ffi::OsString, process::ExitCode};

use base::tool;

/// jemalloc returns freed memory to the OS within seconds, for example after large range reads.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The binary acts as etcd's offline tool when it is invoked under this name.
const ETCDUTL: &str = "etcdutl";

/// Reports a tool's error as one line on stderr, with exit status 1.
fn main() -> ExitCode {
    if let Some(commit) = option_env!("ORRERY_COMMIT") {
        base::version::set_commit(commit);
    }
    let status = run(tool::arguments().collect()).unwrap_or_else(|error| {
        // `{:#}` puts the chain of causes on the same line.
        eprintln!("Error: {error:#}");
        ExitCode::FAILURE
    });
    let Some(error) = tool::print_failure() else { return status };
    eprintln!("Error: the command has run, but its output could not be written: {error}");
    if status == ExitCode::SUCCESS { ExitCode::FAILURE } else { status }
}

fn run(mut args: Vec<OsString>) -> anyhow::Result<ExitCode> {
    if tool::binary_name() == ETCDUTL {
        base::permissions::restrict_umask();
        return cli::etcdutl(args);
    }
    if args.first().is_some_and(|first| first == "help") {
        args.remove(0);
        if args.first().is_none_or(|first| first == "help") {
            return Ok(tool::succeed(cli::USAGE));
        }
        args.push("--help".into());
    }
    let command = args.first().and_then(|first| first.to_str());
    if command == Some(tools::completion::COMMAND) {
        return tools::completion::run(args, cli::command());
    }
    match command.and_then(tools::find) {
        Some(tool) => tool(args),
        None => cli::run(args, &tools::COMMANDS.map(|(name, _)| name)),
    }
}
