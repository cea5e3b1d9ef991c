//! How many keys lie in the parts of the key space that have been counted, so that a count need not
//! walk them again.
//!
//! Readers report what they have walked, and writers the keys that they create and delete. The
//! figures are those of the newest revision; a reader of an older one takes back the changes since.
//! All of it is in memory, bounded, and may be forgotten at any time: then readers walk. No command
//! uses it, so members may differ in it.

mod boundaries;

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard},
};

use bytes::Bytes;

use super::metering::{self, Work};
use base::types::{KeyRange, Revision};

pub use boundaries::{Fences, Part};

/// Bytes of changes that are kept: some 30,000 of Kubernetes' keys, which are half a minute of the
/// largest clusters' creations and deletions, and a millisecond to look through.
const CHANGES_BYTES_MAX: usize = 4 << 20;

/// Changes that are looked through in the time of one step in the store.
const CHANGES_PER_ROW: usize = 16;

/// What is known of one generation of the store.
#[derive(Default)]
pub struct Census(Mutex<Known>);

/// A key that has been created or deleted.
pub struct KeyChange {
    pub revision: Revision,
    pub key: Bytes,
    /// What it adds to a count: 1 or -1.
    pub by: i64,
}

/// How to count a range.
pub struct Plan {
    /// Keys outside of `unknown`.
    pub known: i64,
    /// What has to be walked, in order.
    pub unknown: Vec<Part>,
    /// Keys that a walk should leave between two fences.
    pub spacing: i64,
}

#[derive(Default)]
struct Known {
    fences: Fences,
    /// Oldest first.
    changes: VecDeque<KeyChange>,
    changes_bytes: usize,
    /// All changes after this revision are kept. `None` until the first count: so far, all since
    /// the store was opened.
    oldest: Option<Revision>,
}

impl Census {
    /// How to count the keys that a range had at revision `at`, for a reader whose newest revision
    /// is `head`. `None` if `at` is too old for what is known to help.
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

    /// Takes over what a walk of a range has found at revision `at`.
    pub fn learn(&self, range: &KeyRange, at: Revision, mut found: Fences) {
        let mut known = self.lock();
        let Some(changes) = known.changes_after(at, range) else { return };
        changes.for_each(|change| found.add(&change.key, change.by));
        known.fences.replace(range, found);
    }

    /// Must be called before the changes can be read: no reader may be ahead of the census.
    pub(super) fn note(&self, changes: Vec<KeyChange>) {
        for change in changes {
            fail::fail_point!("deletions-not-counted", change.by < 0, |_| ());
            self.lock().note(change);
        }
    }

    /// Keys have come and gone unnoted up to a revision. Must be called before that can be read.
    pub(super) fn forget(&self, up_to: Revision) {
        *self.lock() = Known { oldest: Some(up_to), ..Known::default() };
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.0.lock().expect("no code panics while it holds this lock")
    }
}

impl Known {
    fn note(&mut self, change: KeyChange) {
        self.fences.add(&change.key, change.by);
        self.changes_bytes += change.bytes();
        // The key is part of a request, all of which would stay in memory with it.
        self.changes.push_back(KeyChange { key: Bytes::copy_from_slice(&change.key), ..change });
        while self.changes_bytes > CHANGES_BYTES_MAX
            && let Some(forgotten) = self.changes.pop_front()
        {
            self.changes_bytes -= forgotten.bytes();
            self.oldest = self.oldest.max(Some(forgotten.revision));
        }
    }

    /// `None` if some may have been forgotten.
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
