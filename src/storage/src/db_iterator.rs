//! Iteration over the rows in RocksDB in key order, across column families.

use rocksdb::{DBRawIterator, ReadOptions};

use super::{
    Caching, Error, Snapshot,
    column_families::{self, FamilyRange},
    engine::engine_error,
};

/// Iterates over the rows of a snapshot by raw key. Invalid until the first [`DbIterator::seek`].
pub(super) struct DbIterator<'a> {
    snapshot: &'a Snapshot,
    caching: Caching,
    /// Exclusive upper bound, if any.
    end: Option<Vec<u8>>,
    /// Number of tombstones a step may skip before it fails; 0 means unlimited.
    skip_limit: u64,
    current: Option<(FamilyRange<'a>, DBRawIterator<'a>)>,
}

impl<'a> DbIterator<'a> {
    pub(super) fn new(snapshot: &'a Snapshot, caching: Caching, end: Option<Vec<u8>>) -> Self {
        DbIterator { snapshot, caching, end, skip_limit: 0, current: None }
    }

    /// Makes the iterator fail instead of skipping more than `skip_limit` tombstones.
    pub(super) fn with_skip_limit(self, skip_limit: u64) -> Self {
        DbIterator { skip_limit, ..self }
    }

    /// Seeks to the first row at or after `key`.
    pub(super) fn seek(&mut self, key: &[u8]) {
        let range = self.snapshot.generation().families.range_of(key);
        if self.current.as_ref().is_none_or(|(current, _)| *current != range) {
            self.current = Some((range, self.iterator(range)));
        }
        if let Some((_, iter)) = &mut self.current {
            iter.seek(key);
        }
        self.advance_range();
    }

    /// Advances to the next row, if the iterator is valid.
    pub(super) fn step(&mut self) {
        if let Some((_, iter)) = &mut self.current {
            iter.next();
        }
        self.advance_range();
    }

    /// Returns the current key and value, or `None` at the end or after an error.
    pub(super) fn row(&self) -> Option<(&[u8], &[u8])> {
        self.current.as_ref()?.1.item()
    }

    /// Returns only the current key, which is cheaper.
    pub(super) fn key(&self) -> Option<&[u8]> {
        self.current.as_ref()?.1.key()
    }

    /// # Errors
    /// Fails if the iterator is invalid because of a read error.
    pub(super) fn status(&self) -> Result<(), Error> {
        self.current.as_ref().map_or(Ok(()), |(_, iter)| iter.status().map_err(engine_error))
    }

    /// Returns whether `key` is at or above the upper bound.
    pub(super) fn is_past_end(&self, key: &[u8]) -> bool {
        self.end.as_deref().is_some_and(|end| key >= end)
    }

    /// Moves to the next column family range if the current one is exhausted.
    fn advance_range(&mut self) {
        if let Some((FamilyRange { end: Some(next), .. }, iter)) = &self.current
            && !iter.valid()
            && self.end.as_deref().is_none_or(|end| *next < end)
            && iter.status().is_ok()
        {
            self.seek(next);
        }
    }

    fn iterator(&self, range: FamilyRange<'_>) -> DBRawIterator<'a> {
        let mut options: ReadOptions = self.snapshot.options();
        options.set_total_order_seek(true);
        options.fill_cache(self.caching == Caching::Fill);
        options.set_max_skippable_internal_keys(self.skip_limit);
        if let Some(end) = range.end.into_iter().chain(self.end.as_deref()).min() {
            options.set_iterate_upper_bound(end);
        }
        let db = &self.snapshot.generation().db;
        db.raw_iterator_cf_opt(column_families::handle(db, range.family), options)
    }
}
