//! Term continuity in a migration between clusters with the same cluster ID.
//!
//! Clusters bootstrapped with the same flags have the same ID, and clients such as Patroni then
//! mistake a lower term for a stale member. Clients do not compare terms across IDs, so that case
//! needs no handling.

use tracing::info;

use crate::node::{
    migration::{error::Trouble, sync::Duty},
    uncancelled,
};
use base::proto::etcdserverpb::ResponseHeader;

impl Duty {
    /// Triggers an election if needed to reach the term in the source's `header`.
    ///
    /// # Errors
    /// Fails if the local term is still lower.
    pub(crate) async fn reach_term(&self, there: &ResponseHeader) -> Result<(), Trouble> {
        if self.check_term(there).is_err() {
            let (raft, term) = (self.parts.raft.clone(), there.raft_term);
            info!(name = self.begun.name, term, "holding an election to reach the source's term");
            // The election drops this task, because the member briefly loses leadership.
            uncancelled(async move { raft.raise_term(term).await }).await;
        }
        self.check_term(there)
    }

    /// # Errors
    /// Fails if a client moving from the source to this cluster would see the term decrease.
    pub(crate) fn check_term(&self, there: &ResponseHeader) -> Result<(), Trouble> {
        match self.term_beside(there) {
            Some(ours) if ours < there.raft_term => Err(Trouble::Term(there.raft_term)),
            Some(_) | None => Ok(()),
        }
    }

    /// Returns a warning if a client moving back to the source would see the term decrease. etcd's
    /// API cannot raise the term.
    pub(crate) fn term_warning(&self, there: &ResponseHeader) -> Option<String> {
        let (name, theirs) = (&self.begun.name, there.raft_term);
        let ours = self.term_beside(there).filter(|ours| *ours > theirs)?;
        Some(format!(
            "{name} has the same cluster id and a lower term, {theirs} against {ours}. Restart \
             clients that compare terms, such as Patroni, when they are pointed back at it."
        ))
    }

    /// Returns the local term if `header` has this cluster's ID.
    fn term_beside(&self, there: &ResponseHeader) -> Option<u64> {
        let is_same = there.cluster_id == self.parts.identity.cluster.0;
        is_same.then(|| self.parts.raft.leadership().borrow().term)
    }
}
