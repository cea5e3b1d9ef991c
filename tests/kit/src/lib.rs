//! Shared helpers for tests and benchmarks that run real processes: Orrery or etcd clusters, load
//! generation, an HTTP client and host utilities.

pub mod directory;
pub mod disk;
pub mod http;
pub mod load;
pub mod machine;
pub mod members;
pub mod peers;
pub mod port;
pub mod results;
pub mod rolling_restart;
pub mod routes;
pub mod statistics;
pub mod tool;
pub mod wait;

use std::path::PathBuf;

/// Returns the path of the `orrery` binary that cargo has built for the running test or benchmark.
pub fn orrery() -> PathBuf {
    // The programs of other packages get no variable, and are beside the server.
    let beside =
        || std::env::current_exe().expect("this program has a path").with_file_name("orrery");
    std::env::var_os("CARGO_BIN_EXE_orrery").map_or_else(beside, PathBuf::from)
}

/// Prints and returns the seed of a randomized test: `SEED`, or else 1.
pub fn seed() -> u64 {
    let seed = std::env::var("SEED").map_or(1, |seed| seed.parse().expect("SEED is a number"));
    eprintln!("SEED={seed}");
    seed
}

/// Panics unless `markup` is well-formed XML, as reports and their plots are.
#[track_caller]
pub fn assert_well_formed(markup: &str) {
    let markup = markup.trim_start_matches("<!DOCTYPE html>");
    roxmltree::Document::parse(&format!("<all>{markup}</all>")).expect("well-formed XML");
}

/// Wraps `message` in a gRPC request that carries an auth token.
pub fn with_token<T>(message: T, token: &str) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("token", token.parse().unwrap());
    request
}
