//! What the server and the tools both build on: words, messages, files and connections. Neither
//! RocksDB nor Raft is known here, so a tool is built without them.

pub mod proto;
pub mod types;

pub mod bbolt;
pub mod data_dir;
pub mod fs;
pub mod log;
pub mod panics;
pub mod permissions;
pub mod sync;

pub mod network;
pub mod rate_limit;
pub mod region;
pub mod telemetry;
pub mod tls;

pub mod duration;
pub mod kubernetes;
pub mod secrets;
pub mod size;
pub mod small_file;
pub mod text_encoding;
pub mod tool;
