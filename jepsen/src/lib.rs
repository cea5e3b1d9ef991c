//! Jepsen-style test harness. Runs real members with isolated networks, disks and clocks, injects
//! faults, and checks the client history. See this crate's `README.md`.

pub mod access;
pub mod admin;
mod bulk;
pub mod check;
pub mod client;
pub mod cluster;
pub mod history;
pub mod matrix;
pub mod nemesis;
pub mod observer;
pub mod recorder;
pub mod report;
pub mod run;
pub mod server;
pub mod smoke;
pub mod stats;
pub mod suite;
pub mod workload;
pub mod world;
