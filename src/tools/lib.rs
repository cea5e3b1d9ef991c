//! The tools that come with the server: they speak to members as any client does, and start them as
//! any program.

mod certs;
mod chaos;
mod cluster_dir;
mod detached;
mod down;
mod kubectl;
mod migration;
mod rate_limit;
mod region;
mod sla;
mod supervisor;
mod up;
mod verify;
mod wan;

use std::{ffi::OsString, process::ExitCode};

/// Runs with the arguments after the program's name, which begin with the tool's.
pub type Tool = fn(Vec<OsString>) -> anyhow::Result<ExitCode>;

/// The tools that people run, by their names.
pub const COMMANDS: [(&str, Tool); 10] = [
    ("certs", certs::run),
    ("cluster", migration::run),
    ("throughput", rate_limit::run),
    ("region", region::run),
    ("chaos", chaos::run),
    ("sla", sla::run),
    ("up", up::run),
    ("verify", verify::run),
    ("down", down::run),
    ("wan", wan::run),
];

/// Those that the tools start for themselves.
const INTERNAL: [(&str, Tool); 3] = [
    (detached::WORD, detached::run),
    (supervisor::WORD, supervisor::run),
    (supervisor::BOUND, supervisor::become_bound),
];

/// The tool that a first argument asks for; `None` where it is meant for the server.
pub fn named(word: &str) -> Option<Tool> {
    COMMANDS.iter().chain(&INTERNAL).find(|(name, _)| *name == word).map(|(_, tool)| *tool)
}
