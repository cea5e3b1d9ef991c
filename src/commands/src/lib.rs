//! Command-line tools. They use only the client API of members, and start members as ordinary
//! processes.

// Its `eprint!` and `eprintln!` escape control sequences.
#[macro_use]
extern crate base;

mod certs;
mod chaos;
mod chart;
mod cluster_dir;
pub mod completion;
mod detached;
mod down;
mod kubectl;
mod members;
mod migration;
mod rate_limit;
mod region;
mod sla;
mod status;
mod supervisor;
mod support_bundle;
mod up;
mod verify;
mod wan;

use std::{ffi::OsString, process::ExitCode};

pub use cluster_dir::use_local_cluster;

/// A tool's entry point. The arguments start with the tool's name.
pub type Tool = fn(Vec<OsString>) -> anyhow::Result<ExitCode>;

/// User-facing tools, by name.
pub const COMMANDS: [(&str, Tool); 16] = [
    ("status", status::run),
    ("support-bundle", support_bundle::run),
    ("certs", certs::run),
    ("members", members::run),
    ("migrate", migration::run),
    ("cluster", migration::run),
    ("rate-limit", rate_limit::run),
    ("throughput", rate_limit::run),
    ("region", region::run),
    ("recover", region::recover),
    ("chaos", chaos::run),
    ("sla", sla::run),
    ("up", up::run),
    ("verify", verify::run),
    ("down", down::run),
    ("wan", wan::run),
];

/// Subcommands that the tools and the Helm chart use internally.
const INTERNAL: [(&str, Tool); 4] = [
    (chart::COMMAND, chart::run),
    (detached::COMMAND, detached::run),
    (supervisor::COMMAND, supervisor::run),
    (supervisor::EXEC, supervisor::exec_child),
];

/// Looks up a tool by name. `None` means that the argument is for the server crate.
pub fn find(command: &str) -> Option<Tool> {
    COMMANDS.iter().chain(&INTERNAL).find(|(name, _)| *name == command).map(|(_, tool)| *tool)
}
