//! Shared helpers for tests and benchmarks that run real processes: Orrery or etcd clusters, load
//! generation, an HTTP client and host utilities.

pub mod directory;
pub mod disk;
pub mod http;
pub mod machine;
pub mod members;
pub mod peers;
pub mod port;
pub mod results;
pub mod rolling_restart;
pub mod statistics;
pub mod steady_load;
pub mod tool;
pub mod wait;

use std::path::PathBuf;

/// Returns the path of the `orrery` binary that cargo built alongside the current executable.
pub fn orrery() -> PathBuf {
    let exe = std::env::current_exe().expect("current executable has a path");
    // Cargo puts tests into deps/.
    let target_dir = exe.ancestors().skip(1).find(|dir| !dir.ends_with("deps"));
    target_dir.expect("executable has a parent directory").join("orrery")
}

/// Wraps `message` in a gRPC request that carries an auth token.
pub fn with_token<T>(message: T, token: &str) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("token", token.parse().unwrap());
    request
}
