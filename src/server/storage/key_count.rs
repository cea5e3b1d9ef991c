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
use base::types::{KeyRange, Revision};

pub use boundaries::{Fences, Part};

/// Size limit of the change log: about 30,000 Kubernetes keys. That is 30 s of creations and
/// deletions in the largest clusters, and takes 1 ms to scan.
const CHANGES_BYTES_MAX: usize = 4 << 20;

/// Number of changes that cost as much to examine as one row in the store.
const CHANGES_PER_ROW: usize = 16;

/// The cached key counts of one generation.
#[derive(Default)]
pub struct Census(Mutex<Known>);

/// The creation or deletion of a key.
pub struct KeyChange {
    pub revision: Revision,
    pub key: Bytes,
    /// 1 for a creation, -1 for a deletion.
    pub by: i64,
}

/// A plan for counting the keys in a range.
pub struct Plan {
    /// Number of keys outside the `gaps`.
    pub known: i64,
    /// The subranges to scan, in order.
    pub unknown: Vec<Part>,
    /// Number of keys that a scan should leave between boundaries.
    pub spacing: i64,
}

#[derive(Default)]
struct Known {
    fences: Fences,
    /// Oldest first.
    changes: VecDeque<KeyChange>,
    changes_bytes: usize,
    /// `changes` is complete after this revision. `None` until the first count or eviction, while
    /// it is complete since the store was opened.
    oldest: Option<Revision>,
}

impl Census {
    /// Plans a count of `range` at `rev`, for a reader whose current revision is `head`. Returns
    /// `None` if `rev` is older than the change log.
    pub fn plan(&self, range: &KeyRange, at: Revision, head: Revision) -> Option<Plan> {
        let mut known = self.lock();
        known.oldest.get_or_insert(head);
        let changes = known.changes_after(at, range)?;
        let newer = known.changes.len() - known.changes.partition_point(|it| it.revision <= at);
        let rows = (newer / CHANGES_PER_ROW) as u64;
        metering::note(range.start(), Work { scans: 1, rows, ..Work::default() });
        let (newest, unknown) = known.fences.count(range);
        let is_counted = |change: &&KeyChange| {
            let behind = unknown.partition_point(|part| *part.range.start() <= change.key);
            unknown[..behind].last().is_none_or(|part| !part.range.contains(&change.key))
        };
        let since: i64 = changes.filter(is_counted).map(|change| change.by).sum();
        Some(Plan { known: newest - since, unknown, spacing: known.fences.spacing() })
    }

    /// Caches the result of scanning `range` at `rev`.
    pub fn learn(&self, range: &KeyRange, at: Revision, mut found: Fences) {
        let mut known = self.lock();
        let Some(changes) = known.changes_after(at, range) else { return };
        changes.for_each(|change| found.add(&change.key, change.by));
        known.fences.replace(range, found);
    }

    /// Applies changes. Must precede their visibility, so that no reader is ahead of the cache.
    pub(super) fn note(&self, changes: Vec<KeyChange>) {
        for change in changes {
            fail::fail_point!("deletions-not-counted", change.by < 0, |_| ());
            self.lock().note(change);
        }
    }

    /// Clears the cache after untracked changes up to `up_to`. Must precede their visibility.
    pub(super) fn forget(&self, up_to: Revision) {
        *self.lock() = Known { oldest: Some(up_to), ..Known::default() };
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.0.lock().expect("lock poisoned")
    }
}

impl Known {
    fn note(&mut self, change: KeyChange) {
        self.fences.add(&change.key, change.by);
        self.changes_bytes += change.bytes();
        // Copy the key; otherwise it would keep its whole request buffer alive.
        self.changes.push_back(KeyChange { key: Bytes::copy_from_slice(&change.key), ..change });
        while self.changes_bytes > CHANGES_BYTES_MAX
            && let Some(forgotten) = self.changes.pop_front()
        {
            self.changes_bytes -= forgotten.bytes();
            self.oldest = self.oldest.max(Some(forgotten.revision));
        }
    }

    /// Returns the changes in `range` after `rev`, or `None` if some may have been evicted.
    fn changes_after(
        &self,
        at: Revision,
        range: &KeyRange,
    ) -> Option<impl Iterator<Item = &KeyChange>> {
        let after = self.changes.iter().rev().take_while(move |change| change.revision > at);
        (self.oldest? <= at).then(|| after.filter(|change| range.contains(&change.key)))
    }
}

impl KeyChange {
    fn bytes(&self) -> usize {
        size_of::<KeyChange>() + self.key.len()
    }
}
