//! The `orrery` binary: the server and the tools beside it.

use std::{ffi::OsString, process::ExitCode};

use base::tool;

/// Gives memory back to the system some seconds after it was needed: after long lists, say.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The name of etcd's offline tool, whose place the program takes when it is called so.
const ETCDUTL: &str = "etcdutl";

/// What goes wrong in a tool is one line on standard error and exit status 1.
fn main() -> ExitCode {
    run(tool::arguments().collect()).unwrap_or_else(|error| {
        // Causes behind the message are part of the one line.
        eprintln!("Error: {error:#}");
        ExitCode::FAILURE
    })
}

fn run(mut arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    if tool::program() == ETCDUTL {
        base::permissions::restrict_umask();
        return server::cli::etcdutl(arguments);
    }
    if arguments.first().is_some_and(|first| first == "help") {
        arguments.remove(0);
        if arguments.first().is_none_or(|first| first == "help") {
            return Ok(tool::print(server::cli::USAGE));
        }
        arguments.push("--help".into());
    }
    let word = arguments.first().and_then(|first| first.to_str());
    match word.and_then(tools::named) {
        Some(tool) => tool(arguments),
        None => server::cli::run(arguments, &tools::COMMANDS.map(|(name, _)| name)),
    }
}
