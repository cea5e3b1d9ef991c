//! Terms for response headers. A header carries the term of the applied state that served the
//! request, not Raft's current term.
//!
//! Clients such as Patroni treat a term lower than one they have seen as a sign of a stale member.
//! A lagging member must therefore not label old data with the latest term, and the term must not
//! decrease while the cluster ID stays the same.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use arc_swap::ArcSwap;
use openraft::raft::{TransferLeaderRequest, VoteRequest};

use super::{
    Raft,
    type_config::{log_id_to_open, vote_to_open},
};
use orrery_types::{LogId, Revision, Vote};

/// Number of terms retained. Only a view that stays open across this many elections needs more.
const TERMS_MAX: usize = 64;

/// Maps revisions to the terms in which they were applied. Written only by the applier.
#[derive(Default)]
pub struct TermIndex {
    /// The first revision of each term, ascending in both.
    starts: ArcSwap<Vec<(Revision, u64)>>,
    /// The cluster's term before it was restored or adopted, or 0.
    min_term: AtomicU64,
}

impl TermIndex {
    /// Returns the term of the last applied entry.
    pub fn latest(&self) -> u64 {
        self.at_least(self.starts.load().last().map_or(0, |(_, term)| *term))
    }

    /// Returns the latest term in which `revision` was the current revision.
    pub fn at(&self, revision: i64) -> u64 {
        let starts = self.starts.load();
        let entry = starts.iter().rev().find(|(start, _)| start.get() <= revision);
        self.at_least(entry.or(starts.first()).map_or(0, |(_, term)| *term))
    }

    /// Returns the greater of `term` and the cluster's term before it was restored or adopted.
    pub fn at_least(&self, term: u64) -> u64 {
        term.max(self.min_term.load(Ordering::Relaxed))
    }

    pub(super) fn raise_min(&self, term: u64) {
        self.min_term.fetch_max(term, Ordering::Relaxed);
    }

    /// Records that an entry of `term` was applied, leaving the store at `revision`.
    pub(super) fn record(&self, term: u64, revision: Revision) {
        let starts = self.starts.load();
        // The revision decreases when a standby recopies its source.
        if starts.last().is_some_and(|(start, last)| *last == term && *start <= revision) {
            return;
        }
        let recent = starts.iter().skip(starts.len().saturating_sub(TERMS_MAX - 1));
        let earlier = recent.copied().filter(|(start, _)| *start < revision);
        self.starts.store(Arc::new(earlier.chain([(revision, term)]).collect()));
    }
}

/// The candidate of the vote with which [`Raft::raise_term`] starts. That vote is greater than any
/// real one in its term, which may be the current term.
pub(crate) const NO_CANDIDATE: u64 = u64::MAX;

impl Raft {
    /// Gets this member re-elected in `term` if it is the leader in a lower term.
    ///
    /// The member grants a vote for a nonexistent candidate in `term - 1`, then campaigns as if
    /// after a leadership transfer. Raising one's own vote is always safe, and the other voters
    /// skip the leader lease, so writes pause for only one voting round. Does not wait for the
    /// election.
    pub async fn raise_term(&self, term: u64) {
        if !self.is_leader() || self.with_metrics(|metrics| metrics.current_term) >= term {
            return;
        }
        let vote = vote_to_open(Vote { term: term - 1, node: NO_CANDIDATE, committed: false });
        let last_log_id = Some(log_id_to_open(LogId { term: u64::MAX, node: 0, index: 0 }));
        let raft = self.acquire().await;
        let leadership_transfer_from = raft.with_raft_state(|state| *state.vote_ref()).await.ok();
        let request = VoteRequest { vote, last_log_id, leadership_transfer_from };
        // Fails only if Raft has stopped, which is reported elsewhere.
        if raft.vote(request).await.is_ok_and(|reply| reply.vote_granted) {
            let transfer = TransferLeaderRequest::new(vote, self.id().0, None);
            let _ = raft.handle_transfer_leader(transfer).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn terms(applied: &[(u64, i64)]) -> TermIndex {
        let terms = TermIndex::default();
        for (term, revision) in applied {
            terms.record(*term, Revision::from_wire(*revision).unwrap());
        }
        terms
    }

    #[test]
    fn maps_revision_to_its_latest_term() {
        let terms = terms(&[(2, 10), (2, 11), (2, 12), (3, 12), (5, 12), (5, 13)]);
        assert_eq!([9, 10, 11, 12, 13, 14].map(|revision| terms.at(revision)), [2, 2, 2, 5, 5, 5]);
        assert_eq!(terms.latest(), 5);
    }

    #[test]
    fn term_does_not_regress_with_revision() {
        assert_eq!(terms(&[(2, 10), (3, 50), (3, 20)]).at(20), 3);
    }

    #[test]
    fn pre_restore_term_is_lower_bound() {
        let terms = terms(&[(0, 10)]);
        terms.raise_min(7);
        assert_eq!((terms.at(10), terms.latest(), terms.at_least(9)), (7, 7, 9));
    }

    #[test]
    fn retains_only_latest_terms() {
        let applied: Vec<(u64, i64)> = (1..=200).zip(1..).collect();
        let terms = terms(&applied);
        assert_eq!((terms.starts.load().len(), terms.at(150)), (TERMS_MAX, 150));
    }
}
