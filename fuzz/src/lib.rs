//! Shared code of the fuzz targets: the server's decoders, included by path, and their invariants.
//! A file used by only one target is included by that target.

#[path = "../../src/server"]
#[allow(dead_code, unused_imports, reason = "only the decoding is used here")]
#[allow(unfulfilled_lint_expectations, reason = "the server enables additional lints")]
mod source {
    pub(crate) mod raft {
        pub(crate) mod frame;
        pub(crate) mod message;
        pub(crate) mod transport {
            pub(crate) mod handshake;
        }
    }

    pub(crate) mod grpc {
        pub(crate) mod credentials;
        pub(crate) mod deadline;
        pub(crate) mod error;
        pub(crate) mod http_header;
        pub(crate) mod interceptor;
        pub(crate) mod method;
        pub(crate) mod readiness;
        pub(crate) mod require_leader;
        pub(crate) mod validate;

        pub(crate) use crate::stubs::{
            ListenerDefault, kv, metrics::Metrics, offload, redirect, stats, status, watch,
        };
    }

    pub(crate) mod settings;

    pub(crate) use crate::stubs::{lease, node};
}

mod memory;
pub mod seeds;
mod stubs;
pub mod targets;

// Makes the `crate::` paths in the server's files resolve.
use source::{grpc, lease, node, raft, settings};
