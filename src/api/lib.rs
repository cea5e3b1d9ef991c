//! The client API of a member: etcd's gRPC services, the JSON gateway and the HTTP endpoints.

mod compute;
pub mod grpc;
pub mod http;
