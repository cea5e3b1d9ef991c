//! The Orrery server: a member of an etcd-compatible cluster.
//!
//! ARCHITECTURE.md describes the modules and their allowed dependencies, which `tests/tidy.rs`
//! enforces.

pub mod settings;

pub mod storage;

pub mod key_store;

pub mod alarm;
pub mod auth;
pub mod lease;
pub mod membership;
pub mod migration;
pub mod mvcc;

pub mod audit;
pub mod etcd_format;
pub mod state_machine;
pub mod watch;

pub mod raft;

pub mod backup;
pub mod source_client;

pub mod node;

pub mod grpc;
pub mod http;

pub mod cli;
pub mod config;
