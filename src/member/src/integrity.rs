//! Corruption detection: scrubbing, digest comparison and etcd's hash checks.

mod consistency_check;
pub(crate) mod corruption;
mod scrub;

use std::sync::Arc;

use crate::admin_rpc::AdminContext;
use orrery_concurrency::watch;

/// Tracks whether this member's data is corrupt or has diverged. Cheap to clone.
#[derive(Clone)]
pub struct Integrity {
    ctx: Arc<AdminContext>,
    corruption: watch::Sender<Option<scrub::Corruption>>,
    /// Describes how the local keys differ from the voter majority's, if they do.
    divergence: watch::Sender<Option<String>>,
}

impl Integrity {
    pub(crate) fn new(ctx: &Arc<AdminContext>) -> Self {
        Self { ctx: ctx.clone(), corruption: Default::default(), divergence: Default::default() }
    }

    /// Describes the confirmed or suspected corruption, if any, without naming a key.
    pub(crate) fn corruption(&self) -> Option<String> {
        self.corruption.borrow().as_ref().map(|corruption| corruption.summary.clone())
    }
}
