//! The server: a member of a cluster that speaks etcd's protocol.
//!
//! ARCHITECTURE.md shows the parts and which may import which; `tests/tidy.rs` checks it.

pub mod settings;

pub mod storage;

pub mod alarm;
pub mod auth;
pub mod lease;
pub mod membership;
pub mod migration;
pub mod mvcc;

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
