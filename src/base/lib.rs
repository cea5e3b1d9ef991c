//! Code shared by the server and the tools: core types, protobuf messages, file formats and
//! networking. Depends on neither RocksDB nor openraft, so the tools build without them.

pub mod proto;
pub mod types;

pub mod data_dir;
pub mod dependency;
pub mod encryption;
pub mod fs;
pub mod memory;
pub mod panics;
pub mod permissions;
pub mod sync;

pub mod health;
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
pub mod version;
