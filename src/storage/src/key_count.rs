//! Cache of key counts per range, so that repeated counts need not scan the keys again.
//!
//! Readers insert the results of their scans, and writers report created and deleted keys. The
//! counts are as of the latest revision; a reader at an older one subtracts the later changes. The
//! cache is in memory and bounded, and may drop anything, in which case readers scan. Apply never
//! reads it, so it may differ between members.

mod boundaries;

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard},
};

use bytes::Bytes;

use super::metering::{self, Work};
use orrery_types::{KeyRange, Revision};

pub use boundaries::{CountGap, RangeBoundaries};

/// Size limit of the change log: about 30,000 Kubernetes keys. That is 30 s of creations and
/// deletions in the largest clusters, and takes 1 ms to scan.
const CHANGES_BYTES_MAX: usize = 4 << 20;

/// The limit until the first count. It only has to cover the writes since that reader's snapshot.
const UNUSED_BYTES_MAX: usize = 128 << 10;

/// Number of changes that cost as much to examine as one row in the store.
const CHANGES_PER_ROW: usize = 16;

/// The cached key counts of one generation.
#[derive(Default)]
pub struct KeyCountCache(Mutex<Inner>);

/// The creation or deletion of a key.
pub struct KeyChange {
    pub revision: Revision,
    pub key: Bytes,
    /// 1 for a creation, -1 for a deletion.
    pub delta: i64,
}

/// A plan for counting the keys in a range.
pub struct CountPlan {
    /// Number of keys outside the `gaps`.
    pub cached: i64,
    /// The subranges to scan, in order.
    pub gaps: Vec<CountGap>,
    /// Number of keys that a scan should leave between boundaries.
    pub spacing: i64,
}

#[derive(Default)]
struct Inner {
    bounds: RangeBoundaries,
    /// Oldest first.
    changes: VecDeque<KeyChange>,
    changes_bytes: usize,
    /// `changes` is complete after this revision. `None` until the first count or eviction, while
    /// it is complete since the store was opened.
    oldest: Option<Revision>,
    /// Whether any reader has counted keys.
    is_used: bool,
}

impl KeyCountCache {
    /// Plans a count of `range` at `rev`, for a reader whose current revision is `head`. Returns
    /// `None` if `rev` is older than the change log.
    pub fn plan(&self, range: &KeyRange, rev: Revision, head: Revision) -> Option<CountPlan> {
        let mut inner = self.lock();
        inner.is_used = true;
        inner.oldest.get_or_insert(head);
        let changes = inner.changes_after(rev, range)?;
        let newer = inner.changes.len() - inner.changes.partition_point(|c| c.revision <= rev);
        let rows = (newer / CHANGES_PER_ROW) as u64;
        metering::record(range.start(), Work { scans: 1, rows, ..Work::default() });
        let (current, gaps) = inner.bounds.count(range);
        let is_counted = |change: &&KeyChange| {
            let pos = gaps.partition_point(|gap| *gap.range.start() <= change.key);
            gaps[..pos].last().is_none_or(|gap| !gap.range.contains(&change.key))
        };
        let since: i64 = changes.filter(is_counted).map(|change| change.delta).sum();
        Some(CountPlan { cached: current - since, gaps, spacing: inner.bounds.spacing() })
    }

    /// Caches the result of scanning `range` at `rev`.
    pub fn insert(&self, range: &KeyRange, rev: Revision, mut scanned: RangeBoundaries) {
        let mut inner = self.lock();
        let Some(changes) = inner.changes_after(rev, range) else { return };
        for change in changes {
            scanned.add(&change.key, change.delta);
        }
        inner.bounds.replace(range, scanned);
    }

    /// Applies changes. Must precede their visibility, so that no reader is ahead of the cache.
    pub(super) fn record(&self, changes: Vec<KeyChange>) {
        for change in changes {
            fail::fail_point!("deletions-not-counted", change.delta < 0, |_| ());
            self.lock().record(change);
        }
    }

    /// Clears the cache after untracked changes up to `up_to`. Must precede their visibility.
    pub(super) fn reset(&self, up_to: Revision) {
        let mut inner = self.lock();
        *inner = Inner { oldest: Some(up_to), is_used: inner.is_used, ..Inner::default() };
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().expect("lock poisoned")
    }
}

impl Inner {
    fn record(&mut self, change: KeyChange) {
        self.bounds.add(&change.key, change.delta);
        self.changes_bytes += change.bytes();
        // Copy the key; otherwise it would keep its whole request buffer alive.
        self.changes.push_back(KeyChange { key: Bytes::copy_from_slice(&change.key), ..change });
        let bytes_max = if self.is_used { CHANGES_BYTES_MAX } else { UNUSED_BYTES_MAX };
        while self.changes_bytes > bytes_max
            && let Some(evicted) = self.changes.pop_front()
        {
            self.changes_bytes -= evicted.bytes();
            self.oldest = self.oldest.max(Some(evicted.revision));
        }
    }

    /// Returns the changes in `range` after `rev`, or `None` if some may have been evicted.
    fn changes_after(
        &self,
        rev: Revision,
        range: &KeyRange,
    ) -> Option<impl Iterator<Item = &KeyChange>> {
        let after = self.changes.iter().rev().take_while(move |change| change.revision > rev);
        (self.oldest? <= rev).then(|| after.filter(|change| range.contains(&change.key)))
    }
}

impl KeyChange {
    fn bytes(&self) -> usize {
        size_of::<KeyChange>() + self.key.len()
    }
}
