//! Log metadata, and the rules by which appends, truncations and purges change it.
//!
//! The log handle, the writer and recovery each apply these rules to their own copy.

use super::{Entry, State, record::ENTRY_BYTES_MAX};
use orrery_types::LogId;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogMetadata {
    pub state: State,
    /// Index of the first entry. Meaningless if the log is empty.
    pub first: u64,
}

impl LogMetadata {
    /// Returns the index after the last entry.
    pub fn next_index(&self) -> u64 {
        index_after(self.state.last)
    }

    /// Returns whether a log can be in this state: it neither ends nor starts within what is purged.
    pub fn is_consistent(&self) -> bool {
        index_after(self.state.purged) <= self.next_index().min(self.first)
    }

    /// Returns true if `entries` are consecutive and extend the log or replace its tail. An empty
    /// log that was never purged may start at any index.
    pub fn can_append(&self, entries: &[Entry]) -> bool {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return true };
        let contiguous = (self.min_index()..=self.next_index()).contains(&first.id.index);
        let follows = |a: &Entry, b: &Entry| a.id.index.checked_add(1) == Some(b.id.index);
        (contiguous || self.state.last.is_none())
            && entries.is_sorted_by(follows)
            // The next index must not overflow.
            && last.id.index < u64::MAX
            && entries.iter().all(|entry| entry.payload.len() <= ENTRY_BYTES_MAX)
    }

    /// Records an append. Returns true if it replaced existing entries.
    pub fn append(&mut self, entries: &[Entry]) -> bool {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return false };
        let replaced = first.id.index < self.next_index();
        if self.state.last == self.state.purged {
            self.first = first.id.index;
        }
        self.state.last = Some(last.id);
        replaced
    }

    /// Records a truncation. Returns false if there are no entries after `last`.
    pub fn truncate_after(&mut self, last: Option<LogId>) -> bool {
        let dropped = index_after(last) < self.next_index();
        if dropped {
            let kept = last.filter(|last| last.index >= self.min_index());
            self.state.last = kept.or(self.state.purged);
        }
        dropped
    }

    /// Records a purge. Returns false if `upto` was already purged.
    pub fn purge(&mut self, upto: LogId) -> bool {
        let dropped = self.state.purged.is_none_or(|purged| purged.index < upto.index);
        if dropped {
            self.state.purged = Some(upto);
            self.first = self.first.max(index_after(Some(upto)));
            if self.next_index() <= index_after(Some(upto)) {
                self.state.last = Some(upto);
            }
        }
        dropped
    }

    /// Returns the lowest index that an append may start at.
    fn min_index(&self) -> u64 {
        if self.state.last == self.state.purged { self.next_index() } else { self.first }
    }
}

/// Returns the index after `id`, or 0 for `None`.
pub(super) fn index_after(id: Option<LogId>) -> u64 {
    id.map_or(0, |id| id.index.saturating_add(1))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::EntryKind;

    fn id(index: u64) -> LogId {
        LogId { term: 1, node: 1, index }
    }

    fn entries(indexes: impl IntoIterator<Item = u64>) -> Vec<Entry> {
        let entry = |index| Entry { id: id(index), kind: EntryKind::Blank, payload: Bytes::new() };
        indexes.into_iter().map(entry).collect()
    }

    fn meta(purged: Option<u64>, first: u64, last: Option<u64>) -> LogMetadata {
        let (purged, last) = (purged.map(id), last.map(id));
        LogMetadata { state: State { purged, last, ..State::default() }, first }
    }

    #[track_caller]
    fn check(meta: LogMetadata, indexes: impl IntoIterator<Item = u64>, accepted: bool) {
        assert_eq!(meta.can_append(&entries(indexes)), accepted);
    }

    #[test]
    fn append_extends_or_replaces_tail() {
        let meta = meta(Some(4), 5, Some(9));
        check(meta, [10, 11], true);
        check(meta, [5], true);
        check(meta, [], true);
        check(meta, [4], false);
        check(meta, [11], false);
        check(meta, [10, 12], false);
    }

    #[test]
    fn empty_log_starts_anywhere_unless_purged() {
        check(meta(None, 0, None), [7], true);
        check(meta(Some(4), 5, Some(4)), [5], true);
        check(meta(Some(4), 5, Some(4)), [6], false);
        check(meta(Some(4), 5, Some(4)), [4], false);
    }

    #[test]
    fn full_truncation_resets_last_to_purged() {
        let mut log = meta(Some(4), 5, Some(9));
        assert!(!log.truncate_after(Some(id(9))));
        assert!(log.truncate_after(Some(id(4))));
        assert_eq!(log.state.last, Some(id(4)));
        let mut log = meta(None, 1, Some(9));
        assert!(log.truncate_after(None));
        assert_eq!(log.state.last, None);
    }

    #[test]
    fn purges_past_last_entry() {
        let mut log = meta(None, 1, Some(9));
        assert!(log.purge(id(20)));
        assert_eq!(log, meta(Some(20), 21, Some(20)));
        assert!(!log.purge(id(20)));
        check(log, [21], true);
    }
}
