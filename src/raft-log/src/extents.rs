//! Index from log entries to their location on disk, with one extent per entry record.

use std::{collections::VecDeque, sync::Arc};

use super::{record::RECORD_HEADER_BYTES, segment::Segment};

/// The location of one entry record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// Index of the first entry.
    pub first: u64,
    /// Number of live entries. Later entries in the record have been truncated or replaced.
    pub count: u32,
    /// The preceding checksum, which seeds this record's.
    pub chain: u32,
    pub sequence: u64,
    pub offset: u64,
    /// Size of the whole record in bytes.
    pub size: u32,
}

/// Extents in log index order, which is also their order on disk.
#[derive(Default)]
pub(super) struct Extents {
    records: VecDeque<Extent>,
    /// Total size of the indexed records.
    pub bytes: u64,
}

impl Extent {
    /// Returns the index after the last live entry.
    pub fn end(&self) -> u64 {
        self.first.saturating_add(self.count.into())
    }
}

impl Extents {
    /// Appends an extent, replacing any entries from its first index on.
    pub(super) fn push(&mut self, extent: Extent) {
        debug_assert!(extent.size as usize > RECORD_HEADER_BYTES);
        self.truncate(extent.first);
        debug_assert!(
            self.records.back().is_none_or(|newest| {
                newest.end() <= extent.first
                    && (newest.sequence, newest.offset) < (extent.sequence, extent.offset)
            }),
            "{extent:?} does not follow the newest record, in the log or on disk"
        );
        self.bytes += u64::from(extent.size);
        self.records.push_back(extent);
    }

    /// Removes the entries from `index` on.
    pub(super) fn truncate(&mut self, index: u64) {
        while let Some(newest) = self.records.back_mut()
            && newest.end() > index
        {
            if newest.first >= index {
                self.bytes -= u64::from(newest.size);
                self.records.pop_back();
            } else {
                newest.count = (index - newest.first) as u32;
            }
        }
    }

    /// Removes the extents that lie entirely before `index`.
    pub(super) fn drop_before(&mut self, index: u64) {
        while let Some(oldest) = self.records.front()
            && oldest.end() <= index
        {
            self.bytes -= u64::from(oldest.size);
            self.records.pop_front();
        }
    }

    /// Returns the index to purge up to so that at most `bytes_max` remain, or `None` if the log
    /// already fits.
    pub(super) fn purge_target(&self, bytes_max: u64) -> Option<u64> {
        let mut remaining = self.bytes;
        let to_purge = self.records.iter().take_while(|extent| {
            let over_limit = remaining > bytes_max;
            remaining = remaining.saturating_sub(extent.size.into());
            over_limit
        });
        to_purge.last().map(|extent| extent.end().saturating_sub(1))
    }

    /// Returns the size of the records that hold entries after `index`.
    pub(super) fn bytes_after(&self, index: u64) -> u64 {
        let after = self.records.iter().rev().take_while(|extent| extent.end() - 1 > index);
        after.map(|extent| u64::from(extent.size)).sum()
    }

    pub(super) fn find(&self, index: u64) -> Option<Extent> {
        let after = self.records.partition_point(|extent| extent.first <= index);
        let extent = self.records.get(after.checked_sub(1)?)?;
        (index < extent.end()).then_some(*extent)
    }

    /// Removes and returns the oldest segments without live entries, never the active segment.
    pub(super) fn take_obsolete(&self, segments: &mut VecDeque<Arc<Segment>>) -> Vec<Arc<Segment>> {
        let needed = self.oldest_sequence().unwrap_or(u64::MAX);
        let sealed = segments.len().saturating_sub(1);
        let count = segments.iter().take(sealed).take_while(|s| s.sequence < needed).count();
        segments.drain(..count).collect()
    }

    /// Returns the sequence number of the segment with the oldest entry.
    fn oldest_sequence(&self) -> Option<u64> {
        self.records.front().map(|extent| extent.sequence)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn extent(first: u64, count: u32, sequence: u64) -> Extent {
        Extent { first, count, chain: 0, sequence, offset: 512 + 64 * first, size: 64 }
    }

    #[test]
    fn bytes_after_counts_partial_records() {
        let mut extents = Extents::default();
        extents.push(extent(1, 10, 1));
        extents.push(extent(11, 5, 1));
        let bytes = [0, 9, 10, 14, 15].map(|index| extents.bytes_after(index));
        assert_eq!(bytes, [128, 128, 64, 64, 0]);
    }

    #[test]
    fn push_replaces_overlapping_entries() {
        let mut extents = Extents::default();
        extents.push(extent(1, 10, 1));
        extents.push(extent(11, 5, 1));
        extents.push(extent(6, 2, 2));
        assert_eq!(extents.find(5), Some(extent(1, 5, 1)));
        assert_eq!(extents.find(7), Some(extent(6, 2, 2)));
        assert_eq!(extents.find(8), None);
    }

    #[test]
    fn purge_target_selects_oldest_records() {
        let mut extents = Extents::default();
        assert_eq!(extents.purge_target(0), None);
        extents.push(extent(1, 10, 1));
        extents.push(extent(11, 10, 1));
        extents.push(extent(21, 10, 2));
        assert_eq!(extents.purge_target(192), None);
        assert_eq!(extents.purge_target(191), Some(10));
        assert_eq!(extents.purge_target(128), Some(10));
        assert_eq!(extents.purge_target(64), Some(20));
        assert_eq!(extents.purge_target(0), Some(30));
        extents.drop_before(11);
        assert_eq!(extents.purge_target(128), None);
        extents.truncate(21);
        assert_eq!(extents.purge_target(64), None);
        assert_eq!(extents.purge_target(63), Some(20));
    }

    #[test]
    fn keeps_partially_purged_record() {
        let mut extents = Extents::default();
        extents.push(extent(1, 10, 1));
        extents.push(extent(11, 10, 2));
        extents.drop_before(10);
        assert_eq!(extents.oldest_sequence(), Some(1));
        extents.drop_before(11);
        assert_eq!(extents.oldest_sequence(), Some(2));
        extents.drop_before(100);
        assert_eq!(extents.oldest_sequence(), None);
    }
}
