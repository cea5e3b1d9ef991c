//! The term in response headers: that of the state that answered, not Raft's current term.
//!
//! Clients such as Patroni take a lower term than one they have seen as the sign of a stale member.
//! So a member that is catching up must not put the newest term on old data, and the term must not
//! fall when a cluster goes on under the same id.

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
use base::types::{LogId, Revision, Vote};

/// Terms that are remembered. A view would have to stay open over as many elections to need more.
const TERMS_MAX: usize = 64;

/// Which term was being applied at which revision. Written by the apply thread only.
#[derive(Default)]
pub struct Terms {
    /// The revision at which each term began to be applied; both ascending.
    starts: ArcSwap<Vec<(Revision, u64)>>,
    /// The term that the cluster had before it was restored or adopted; 0 if there is none.
    least: AtomicU64,
}

impl Terms {
    /// The term of the newest applied entry.
    pub fn newest(&self) -> u64 {
        self.at_least(self.starts.load().last().map_or(0, |(_, term)| *term))
    }

    /// The latest term in which `revision` was the store's revision.
    pub fn at(&self, revision: i64) -> u64 {
        let starts = self.starts.load();
        let began = starts.iter().rev().find(|(start, _)| start.get() <= revision);
        self.at_least(began.or(starts.first()).map_or(0, |(_, term)| *term))
    }

    /// `term`, or the cluster's term before it was restored or adopted if that is higher.
    pub fn at_least(&self, term: u64) -> u64 {
        term.max(self.least.load(Ordering::Relaxed))
    }

    pub(super) fn raise_least(&self, term: u64) {
        self.least.fetch_max(term, Ordering::Relaxed);
    }

    /// An entry of `term` has been applied, and has left the store at `revision`.
    pub(super) fn applied(&self, term: u64, revision: Revision) {
        let starts = self.starts.load();
        // The revision falls when a standby copies its source again.
        if starts.last().is_some_and(|(start, known)| *known == term && *start <= revision) {
            return;
        }
        let kept = starts.iter().skip(starts.len().saturating_sub(TERMS_MAX - 1));
        let earlier = kept.copied().filter(|(start, _)| *start < revision);
        self.starts.store(Arc::new(earlier.chain([(revision, term)]).collect()));
    }
}

impl Raft {
    /// Has this member, if it leads in a lower term, elected again in `term`.
    ///
    /// It grants a vote of the term before to no member, and campaigns as after a leadership
    /// transfer. Any member may raise its own vote at any time, and the others do not wait for the
    /// leader's lease, so writes pause for one round of votes. Returns before the election is over.
    pub(crate) async fn raise_term(&self, term: u64) {
        if !self.leads() || self.look(|metrics| metrics.current_term) >= term {
            return;
        }
        // Greater than every real vote of that term, which may be the present one.
        let vote = vote_to_open(Vote { term: term - 1, node: u64::MAX, committed: false });
        let last_log_id = Some(log_id_to_open(LogId { term: u64::MAX, node: 0, index: 0 }));
        let open = self.open().await;
        let request = VoteRequest { vote, last_log_id, leadership_transfer: true };
        // An error is Raft's end, which is announced elsewhere.
        if open.vote(request).await.is_ok_and(|reply| reply.vote_granted) {
            let transfer = TransferLeaderRequest::new(vote, self.id().0, None);
            let _ = open.handle_transfer_leader(transfer).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn terms(applied: &[(u64, i64)]) -> Terms {
        let terms = Terms::default();
        for (term, revision) in applied {
            terms.applied(*term, Revision::from_wire(*revision).unwrap());
        }
        terms
    }

    #[test]
    fn a_revision_has_the_last_term_in_which_it_was_current() {
        let terms = terms(&[(2, 10), (2, 11), (2, 12), (3, 12), (5, 12), (5, 13)]);
        assert_eq!([9, 10, 11, 12, 13, 14].map(|revision| terms.at(revision)), [2, 2, 2, 5, 5, 5]);
        assert_eq!(terms.newest(), 5);
    }

    #[test]
    fn a_revision_that_falls_does_not_bring_an_earlier_term_back() {
        assert_eq!(terms(&[(2, 10), (3, 50), (3, 20)]).at(20), 3);
    }

    #[test]
    fn the_term_before_a_restore_is_a_lower_bound() {
        let terms = terms(&[(0, 10)]);
        terms.raise_least(7);
        assert_eq!((terms.at(10), terms.newest(), terms.at_least(9)), (7, 7, 9));
    }

    #[test]
    fn only_the_latest_terms_are_kept() {
        let applied: Vec<(u64, i64)> = (1..=200).zip(1..).collect();
        let terms = terms(&applied);
        assert_eq!((terms.starts.load().len(), terms.at(150)), (TERMS_MAX, 150));
    }
}
