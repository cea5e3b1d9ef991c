//! The term in a move between two clusters that have the same id.
//!
//! They have if both were bootstrapped with the same flags. Clients such as Patroni then take a
//! lower term for that of a stale member. Terms under different ids are not compared, so nothing is
//! done about them.

use tracing::info;

use crate::node::{
    migration::{error::Trouble, sync::Duty},
    uncancelled,
};
use base::proto::etcdserverpb::ResponseHeader;

impl Duty {
    /// Holds an election if that is needed to reach the term in a header of the source.
    ///
    /// # Errors
    /// The term is still lower.
    pub(crate) async fn reach_term(&self, there: &ResponseHeader) -> Result<(), Trouble> {
        if self.check_term(there).is_err() {
            let (raft, term) = (self.parts.raft.clone(), there.raft_term);
            info!(name = self.begun.name, term, "holding an election to reach the source's term");
            // This task is dropped as soon as the member does not lead.
            uncancelled(async move { raft.raise_term(term).await }).await;
        }
        self.check_term(there)
    }

    /// # Errors
    /// The term would fall for a client that comes here from the source.
    pub(crate) fn check_term(&self, there: &ResponseHeader) -> Result<(), Trouble> {
        match self.term_beside(there) {
            Some(ours) if ours < there.raft_term => Err(Trouble::Term(there.raft_term)),
            Some(_) | None => Ok(()),
        }
    }

    /// What to tell the operator if the term would fall for a client that goes back to the source.
    /// etcd's API can't raise it.
    pub(crate) fn term_warning(&self, there: &ResponseHeader) -> Option<String> {
        let (name, theirs) = (&self.begun.name, there.raft_term);
        let ours = self.term_beside(there).filter(|ours| *ours > theirs)?;
        Some(format!(
            "{name} has the same cluster id and a lower term, {theirs} against {ours}. Restart \
             clients that compare terms, such as Patroni, when they are pointed back at it."
        ))
    }

    /// This cluster's term, if the header has its id.
    fn term_beside(&self, there: &ResponseHeader) -> Option<u64> {
        let is_same = there.cluster_id == self.parts.identity.cluster.0;
        is_same.then(|| self.parts.raft.leadership().borrow().term)
    }
}
