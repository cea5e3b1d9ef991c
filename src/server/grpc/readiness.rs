//! Caller-independent checks of whether this member can serve an RPC in its current role and state.

use std::sync::Arc;

use http::HeaderMap;

use crate::{
    grpc::{
        error::Refusal,
        http_header,
        method::{Learner, Method},
        require_leader::{self, Leadership},
    },
    node::Serves,
};

/// Checks RPCs against the member's serving mode and leader state.
#[derive(Clone)]
pub(crate) struct Readiness {
    pub(crate) leadership: Leadership,
    pub(crate) serves: Arc<dyn Fn() -> Serves + Send + Sync>,
}

impl Readiness {
    pub(crate) fn check(&self, method: &Method, headers: &HeaderMap) -> Result<(), Refusal> {
        let is_served = match (self.serves)() {
            Serves::Everybody => true,
            Serves::AsLearner => method.learner != Learner::Refuses,
            Serves::Nobody => method.is_about_the_cluster(),
            Serves::Diverged => !method.serves_data(),
        };
        if !is_served {
            self.voter_only()?;
        }
        let version = http_header::find(headers, "client-api-version");
        if version.is_some_and(|version| std::str::from_utf8(version.as_bytes()).is_err()) {
            return Err(Refusal::ClientApiVersion);
        }
        if require_leader::is_asked(headers) && !self.leadership.has_leader() {
            return Err(Refusal::NoLeader);
        }
        Ok(())
    }

    /// Fails unless this member serves all RPCs. For requests that a learner must not serve.
    pub(crate) fn voter_only(&self) -> Result<(), Refusal> {
        match (self.serves)() {
            Serves::Everybody => Ok(()),
            Serves::AsLearner => Err(Refusal::NotSupportedForLearner),
            Serves::Nobody => Err(Refusal::Witness),
            Serves::Diverged => Err(Refusal::Diverged),
        }
    }
}
