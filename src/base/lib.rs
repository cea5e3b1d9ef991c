//! What the server and the tools both build on: words, messages, files and connections. Neither
//! RocksDB nor Raft is known here, so a tool is built without them.

pub mod proto;
pub mod types;

pub mod bbolt;
pub mod data_dir;
pub mod log;
pub mod panics;
pub mod permissions;
pub mod sync;

pub mod network;
pub mod region;
pub mod telemetry;
pub mod throughput;
pub mod tls;

pub mod characters;
pub mod duration;
pub mod objects;
pub mod secrets;
pub mod size;
pub mod small_file;
pub mod tool;
