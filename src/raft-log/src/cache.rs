//! In-memory cache of the most recent log entries.

use std::{collections::VecDeque, ops::Range};

use super::Entry;

/// Fixed cost per entry, so that entries with empty payloads are bounded too.
const ENTRY_OVERHEAD_BYTES: usize = size_of::<CachedEntry>();

/// Bytes of applied entries that stay cached. Only a follower that is behind still needs them, and
/// one that is further behind is served from disk in large reads.
const APPLIED_BYTES: u64 = 2 << 20;

/// A size-bounded cache of the log's tail. Entries that are not yet durable are never evicted.
///
/// Durability is tracked by append sequence number rather than by log index, because a later append
/// can replace the entry at an index.
pub(super) struct Cache {
    entries: VecDeque<CachedEntry>,
    /// Index of the oldest cached entry, or of the next entry if the cache is empty.
    first: u64,
    bytes: usize,
    bytes_max: usize,
    /// Sequence number of the last durable append.
    durable: u64,
}

struct CachedEntry {
    entry: Entry,
    seq: u64,
    /// Running total of the cost, including this entry. Only differences are meaningful.
    total: u64,
}

impl Cache {
    /// Creates an empty cache whose first entry will have index `next`.
    pub(super) fn new(next: u64, bytes_max: usize) -> Cache {
        Cache { entries: VecDeque::new(), first: next, bytes: 0, bytes_max, durable: 0 }
    }

    /// Returns the index of the oldest cached entry. Older entries are only on disk.
    pub(super) fn first(&self) -> u64 {
        self.first
    }

    /// Returns the index after the newest cached entry, unless the cache is empty.
    pub(super) fn end(&self) -> Option<u64> {
        self.entries.back().map(|newest| newest.entry.id.index + 1)
    }

    pub(super) fn push(&mut self, entries: &[Entry], seq: u64) {
        if let Some(first) = entries.first() {
            self.truncate(first.id.index);
            if self.entries.is_empty() {
                self.first = first.id.index;
            }
        }
        for entry in entries {
            self.bytes += cost(entry);
            let total = self.entries.back().map_or(0, |newest| newest.total) + cost(entry) as u64;
            self.entries.push_back(CachedEntry { entry: entry.clone(), seq, total });
        }
        self.evict();
    }

    /// Removes the entries from `index` on. The next entry is expected at `index`.
    pub(super) fn truncate(&mut self, index: u64) {
        self.first = self.first.min(index);
        while self.first + self.entries.len() as u64 > index
            && let Some(newest) = self.entries.pop_back()
        {
            self.bytes -= cost(&newest.entry);
        }
    }

    /// Removes the entries before `index`.
    pub(super) fn drop_before(&mut self, index: u64) {
        while self.first < index && self.drop_oldest() {}
        self.first = self.first.max(index);
    }

    /// Evicts the durable entries that are more than [`APPLIED_BYTES`] before index `applied`.
    pub(super) fn evict_applied(&mut self, applied: u64) {
        let position = applied.checked_sub(self.first);
        let Some(applied) = position.and_then(|i| self.entries.get(i as usize)) else { return };
        let limit = applied.total.saturating_sub(APPLIED_BYTES);
        self.evict_while(|_, oldest| oldest.total <= limit);
    }

    pub(super) fn resize(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
        self.evict();
    }

    pub(super) fn set_durable(&mut self, seq: u64) {
        debug_assert!(seq >= self.durable, "append {seq} became durable after {}", self.durable);
        self.durable = seq;
        self.evict();
    }

    /// Returns the entries in `range`, which must not start before [`Self::first`].
    pub(super) fn range(&self, range: Range<u64>) -> impl Iterator<Item = &Entry> {
        let skip = range.start.saturating_sub(self.first) as usize;
        let count = range.end.saturating_sub(range.start) as usize;
        self.entries.iter().skip(skip).take(count).map(|cached| &cached.entry)
    }

    fn evict(&mut self) {
        self.evict_while(|cache, _| cache.bytes > cache.bytes_max);
    }

    /// Evicts the oldest entry for as long as it is durable and `is_excess` holds for it.
    fn evict_while(&mut self, is_excess: impl Fn(&Cache, &CachedEntry) -> bool) {
        while let Some(oldest) = self.entries.front()
            && oldest.seq <= self.durable
            && is_excess(self, oldest)
        {
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) -> bool {
        let Some(oldest) = self.entries.pop_front() else { return false };
        debug_assert_eq!(oldest.entry.id.index, self.first, "cached entries are consecutive");
        self.bytes -= cost(&oldest.entry);
        self.first += 1;
        true
    }
}

fn cost(entry: &Entry) -> usize {
    entry.payload.len() + ENTRY_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::EntryKind;
    use orrery_types::LogId;

    fn entries(term: u64, indexes: Range<u64>) -> Vec<Entry> {
        let id = |index| LogId { term, node: 1, index };
        let payload = || Bytes::from_static(&[7; 100]);
        let entry = |index| Entry { id: id(index), kind: EntryKind::Command, payload: payload() };
        indexes.map(entry).collect()
    }

    #[track_caller]
    fn check(cache: &Cache, indexes: Range<u64>) {
        assert_eq!(cache.first(), indexes.start);
        let cached: Vec<_> = cache.range(indexes.start..u64::MAX).map(|e| e.id.index).collect();
        assert_eq!(cached, indexes.collect::<Vec<_>>());
    }

    #[test]
    fn never_evicts_unsynced_entries() {
        let mut cache = Cache::new(1, 3 * (100 + ENTRY_OVERHEAD_BYTES));
        cache.push(&entries(1, 1..6), 1);
        cache.push(&entries(1, 6..11), 2);
        check(&cache, 1..11);
        cache.set_durable(1);
        check(&cache, 6..11);
        cache.set_durable(2);
        check(&cache, 8..11);
    }

    #[test]
    fn keeps_only_recent_applied_entries() {
        let kept = APPLIED_BYTES.div_ceil((100 + ENTRY_OVERHEAD_BYTES) as u64);
        let (mut cache, end) = (Cache::new(1, usize::MAX), 4 * kept);
        cache.push(&entries(1, 1..kept), 1);
        cache.push(&entries(1, kept..end), 2);
        cache.set_durable(1);
        for uncached in [0, end] {
            cache.evict_applied(uncached);
        }
        cache.evict_applied(kept);
        check(&cache, 1..end);
        // A quorum of other members can commit entries before they are durable here.
        cache.evict_applied(3 * kept);
        check(&cache, kept..end);
        cache.set_durable(2);
        cache.evict_applied(3 * kept);
        check(&cache, 2 * kept + 1..end);
    }

    #[test]
    fn replaced_entry_stays_until_own_append_is_durable() {
        let mut cache = Cache::new(1, 0);
        cache.push(&entries(1, 1..6), 1);
        cache.push(&entries(2, 3..5), 2);
        cache.set_durable(1);
        check(&cache, 3..5);
        assert!(cache.range(3..5).all(|entry| entry.id.term == 2));
    }

    #[test]
    fn truncate_below_first_resets_next_index() {
        let mut cache = Cache::new(1, 0);
        cache.push(&entries(1, 1..6), 1);
        cache.set_durable(1);
        check(&cache, 6..6);
        cache.truncate(3);
        check(&cache, 3..3);
        cache.push(&entries(2, 3..4), 2);
        check(&cache, 3..4);
        cache.drop_before(100);
        check(&cache, 100..100);
    }
}
