//! What tests and benchmarks of real processes share: members of ours or of etcd, load on them,
//! plain HTTP to them, and the machine that all of it runs on.

pub mod directory;
pub mod disk;
pub mod http;
pub mod machine;
pub mod members;
pub mod peers;
pub mod port;
pub mod rolling_restart;
pub mod statistics;
pub mod steady_load;
pub mod tool;

use std::path::PathBuf;

/// The `orrery` that cargo has built with the program that runs.
pub fn orrery() -> PathBuf {
    let program = std::env::current_exe().expect("a process can name its file");
    // Cargo puts tests into deps/.
    let built = program.ancestors().skip(1).find(|folder| !folder.ends_with("deps"));
    built.expect("a file is in a directory").join("orrery")
}
