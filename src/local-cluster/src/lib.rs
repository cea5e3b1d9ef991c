//! A demonstration cluster on one machine: `orrery up` starts it with emulated regions, `chaos`
//! breaks it, and `sla` and `verify` measure it. Its members are ordinary processes, and are used
//! only through their client API.

// Its `eprint!` and `eprintln!` escape control sequences.
#[macro_use]
extern crate orrery_cli;

mod chaos;
mod cluster_dir;
mod detached;
mod down;
mod kubectl;
mod sla;
mod supervisor;
mod up;
mod verify;
mod wan;

pub use cluster_dir::use_local_cluster;

use orrery_cli::Command;

/// The commands of this crate.
pub const COMMANDS: &[Command] = &[
    Command::new::<chaos::Arguments>("chaos", chaos::run),
    Command::new::<down::Arguments>("down", down::run),
    Command::new::<sla::Arguments>("sla", sla::run),
    Command::new::<up::Arguments>("up", up::run),
    Command::new::<verify::Arguments>("verify", verify::run),
    Command::internal("wan", wan::run),
    Command::internal(detached::COMMAND, detached::run),
    Command::internal(supervisor::COMMAND, supervisor::run),
    Command::internal(supervisor::EXEC, supervisor::exec_child),
];
