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

use orrery_types::Revision;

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
