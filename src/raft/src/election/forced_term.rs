//! Raises the term, as a migration does to continue the terms of its source.

use openraft::raft::{TransferLeaderRequest, VoteRequest};

use crate::{
    Elections,
    type_config::{log_id_to_open, vote_to_open},
};
use orrery_types::{LogId, Vote};

/// The candidate of the vote with which [`Elections::raise_term`] starts. That vote is greater than any
/// real one in its term, which may be the current term.
pub(super) const NO_CANDIDATE: u64 = u64::MAX;

impl Elections<'_> {
    /// Gets this member re-elected in `term` if it is the leader in a lower term.
    ///
    /// The member grants a vote for a nonexistent candidate in `term - 1`, then campaigns as if
    /// after a leadership transfer. Raising one's own vote is always safe, and the other voters
    /// skip the leader lease, so writes pause for only one voting round. Does not wait for the
    /// election.
    pub async fn raise_term(self, term: u64) {
        if !self.raft.is_leader() || self.raft.with_metrics(|metrics| metrics.current_term) >= term
        {
            return;
        }
        let vote = vote_to_open(Vote { term: term - 1, node: NO_CANDIDATE, committed: false });
        let last_log_id = Some(log_id_to_open(LogId { term: u64::MAX, node: 0, index: 0 }));
        let raft = self.raft.acquire().await;
        let leadership_transfer_from = raft.with_raft_state(|state| *state.vote_ref()).await.ok();
        let request = VoteRequest { vote, last_log_id, leadership_transfer_from };
        // Fails only if Raft has stopped, which is reported elsewhere.
        if raft.vote(request).await.is_ok_and(|reply| reply.vote_granted) {
            let transfer = TransferLeaderRequest::new(vote, self.raft.id().0, None);
            let _ = raft.handle_transfer_leader(transfer).await;
        }
    }
}
