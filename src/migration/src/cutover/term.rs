//! Term continuity in a migration between clusters with the same cluster ID.
//!
//! Clusters bootstrapped with the same flags have the same ID, and clients such as Patroni then
//! mistake a lower term for a stale member. Clients do not compare terms across IDs, so that case
//! needs no handling.

use tracing::info;

use super::Cutover;
use crate::error::MigrationError;
use orrery_proto::etcdserverpb::ResponseHeader;
use orrery_requests::uncancelled;

impl Cutover<'_> {
    /// Triggers an election if needed to reach the term in the source's `header`.
    ///
    /// # Errors
    /// Fails if the local term is still lower.
    pub(crate) async fn reach_term(self, header: &ResponseHeader) -> Result<(), MigrationError> {
        if self.check_term(header).is_err() {
            let raft = self.task.deps.raft.clone();
            let term = header.raft_term;
            info!(
                name = self.task.standby.name,
                term, "holding an election to reach the source's term"
            );
            // The election drops this task, because the member briefly loses leadership.
            uncancelled(async move { raft.elections().raise_term(term).await }).await;
        }
        self.check_term(header)
    }

    /// # Errors
    /// Fails if a client moving from the source to this cluster would see the term decrease.
    pub(crate) fn check_term(self, header: &ResponseHeader) -> Result<(), MigrationError> {
        match self.comparable_term(header) {
            Some(local) if local < header.raft_term => Err(MigrationError::Term(header.raft_term)),
            Some(_) | None => Ok(()),
        }
    }

    /// Returns a warning if a client moving back to the source would see the term decrease. etcd's
    /// API cannot raise the term.
    pub(crate) fn term_warning(self, header: &ResponseHeader) -> Option<String> {
        let name = &self.task.standby.name;
        let remote = header.raft_term;
        let local = self.comparable_term(header).filter(|local| *local > remote)?;
        Some(format!(
            "{name} has the same cluster id and a lower term, {remote} against {local}. Restart \
             clients that compare terms, such as Patroni, when they are pointed back at it."
        ))
    }

    /// Returns the local term if `header` has this cluster's ID.
    fn comparable_term(self, header: &ResponseHeader) -> Option<u64> {
        let is_same = header.cluster_id == self.task.deps.identity.cluster.0;
        is_same.then(|| self.task.deps.raft.leadership().borrow().term)
    }
}
