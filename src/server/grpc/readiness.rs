//! Caller-independent checks of whether this member can serve an RPC in its current role and state.

use std::sync::Arc;

use http::HeaderMap;

use crate::{
    grpc::{
        error::RpcError,
        http_header,
        method::{Learner, Method},
        require_leader::{self, LeaderMonitor},
    },
    node::ServingMode,
};

/// Checks RPCs against the member's serving mode and leader state.
#[derive(Clone)]
pub(crate) struct Readiness {
    pub(crate) leadership: LeaderMonitor,
    pub(crate) mode: Arc<dyn Fn() -> ServingMode + Send + Sync>,
}

impl Readiness {
    pub(crate) fn check(&self, method: &Method, headers: &HeaderMap) -> Result<(), RpcError> {
        let is_served = match (self.mode)() {
            ServingMode::Full => true,
            ServingMode::Learner => method.learner != Learner::Denied,
            ServingMode::Witness => method.is_cluster_status(),
            ServingMode::Diverged => !method.serves_data(),
        };
        if !is_served {
            self.require_full_service()?;
        }
        let version = http_header::find(headers, "client-api-version");
        if version.is_some_and(|version| std::str::from_utf8(version.as_bytes()).is_err()) {
            return Err(RpcError::ClientApiVersion);
        }
        if require_leader::is_required(headers) && !self.leadership.has_leader() {
            return Err(RpcError::NoLeader);
        }
        Ok(())
    }

    /// Fails unless this member serves all RPCs. For requests that a learner must not serve.
    pub(crate) fn require_full_service(&self) -> Result<(), RpcError> {
        match (self.mode)() {
            ServingMode::Full => Ok(()),
            ServingMode::Learner => Err(RpcError::NotSupportedForLearner),
            ServingMode::Witness => Err(RpcError::Witness),
            ServingMode::Diverged => Err(RpcError::Diverged),
        }
    }
}
