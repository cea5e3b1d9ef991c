//! The client API of a member: etcd's gRPC services, and the listener that serves them.

pub mod compute;
pub mod grpc;
pub mod http;
pub mod memory;
pub mod turns;
