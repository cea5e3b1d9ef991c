//! Deterministic simulation: a cluster in one process with simulated network and time, reproducible
//! from a seed.

mod bootstrap;
mod check;
mod clients;
mod cluster;
mod convergence;
mod coverage;
mod endpoint;
mod gaps;
mod health;
mod history;
mod isolation;
mod leases;
mod levels;
mod machine;
mod mutants;
mod nemesis;
mod network;
mod operations;
mod panics;
mod peers;
mod readers;
mod recovery;
mod reelection;
mod regions;
mod witness;
mod world;

/// The allocator of the server binary.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;
