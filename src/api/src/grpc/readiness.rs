//! Caller-independent checks of whether this member can serve an RPC in its current role and state.

use std::{sync::Arc, time::Duration};

use http::HeaderMap;
use tokio::time::{sleep, timeout};

use crate::grpc::{
    error::RpcError,
    http_header,
    method::{Learner, Method},
    require_leader::{self, LeaderMonitor},
};
use orrery_member::ServingMode;

/// How long an RPC waits for a starting member: etcd's default request timeout.
const START_TIMEOUT: Duration = Duration::from_secs(7);
const START_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Checks RPCs against the member's serving mode and leader state.
#[derive(Clone)]
pub struct Readiness {
    pub leadership: LeaderMonitor,
    pub mode: Arc<dyn Fn() -> ServingMode + Send + Sync>,
}

impl Readiness {
    pub(crate) fn check(&self, method: &Method, headers: &HeaderMap) -> Result<(), RpcError> {
        let needs_leader = require_leader::is_required(headers) && !self.leadership.has_leader();
        let is_served = match (self.mode)() {
            ServingMode::Full => true,
            ServingMode::Learner => method.learner != Learner::Denied,
            ServingMode::Witness => method.is_cluster_status(),
            ServingMode::Diverged => !method.serves_data(),
            ServingMode::Starting if needs_leader => return Err(RpcError::NoLeader),
            ServingMode::Starting => method.is_served_while_starting(),
        };
        if !is_served {
            self.require_full_service()?;
        }
        let version = http_header::find(headers, "client-api-version");
        if version.is_some_and(|version| std::str::from_utf8(version.as_bytes()).is_err()) {
            return Err(RpcError::ClientApiVersion);
        }
        if needs_leader {
            return Err(RpcError::NoLeader);
        }
        Ok(())
    }

    /// Waits until the member has caught up since its start, at most for [`START_TIMEOUT`].
    pub(crate) async fn wait_started(&self) {
        let started = async {
            while (self.mode)() == ServingMode::Starting {
                sleep(START_POLL_INTERVAL).await;
            }
        };
        // After a timeout, the caller's next check fails.
        let _ = timeout(START_TIMEOUT, started).await;
    }

    /// Fails unless this member serves all RPCs. For requests that a learner must not serve.
    pub(crate) fn require_full_service(&self) -> Result<(), RpcError> {
        match (self.mode)() {
            ServingMode::Full => Ok(()),
            ServingMode::Learner => Err(RpcError::NotSupportedForLearner),
            ServingMode::Witness => Err(RpcError::Witness),
            ServingMode::Diverged => Err(RpcError::Diverged),
            ServingMode::Starting => Err(RpcError::Starting),
        }
    }
}
