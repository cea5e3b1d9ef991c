//! Iteration over raw rows in key order, across column families.

use rocksdb::{DBRawIterator, ReadOptions};

use super::{
    Caching, Error, Snapshot,
    column_families::{self, Stretch},
    engine::engine_error,
};

/// Iterates over the rows of a snapshot by raw key. Invalid until the first [`RawIterator::seek`].
pub(super) struct Walker<'a> {
    snapshot: &'a Snapshot,
    caching: Caching,
    /// Exclusive upper bound, if any.
    end: Option<Vec<u8>>,
    /// Number of tombstones a step may skip before it fails; 0 means unlimited.
    removed_max: u64,
    at: Option<(Stretch<'a>, DBRawIterator<'a>)>,
}

impl<'a> Walker<'a> {
    pub(super) fn new(snapshot: &'a Snapshot, caching: Caching, end: Option<Vec<u8>>) -> Self {
        Walker { snapshot, caching, end, removed_max: 0, at: None }
    }

    /// Makes the iterator fail instead of skipping more than `skip_limit` tombstones.
    pub(super) fn impatient(self, removed_max: u64) -> Self {
        Walker { removed_max, ..self }
    }

    /// Seeks to the first row at or after `key`.
    pub(super) fn seek(&mut self, key: &[u8]) {
        let stretch = self.snapshot.generation().families.stretch(key);
        if self.at.as_ref().is_none_or(|(at, _)| *at != stretch) {
            self.at = Some((stretch, self.iterator(stretch)));
        }
        if let Some((_, rows)) = &mut self.at {
            rows.seek(key);
        }
        self.go_on();
    }

    /// Advances to the next row, if the iterator is valid.
    pub(super) fn step(&mut self) {
        if let Some((_, rows)) = &mut self.at {
            rows.next();
        }
        self.go_on();
    }

    /// Returns the current key and value, or `None` at the end or after an error.
    pub(super) fn row(&self) -> Option<(&[u8], &[u8])> {
        self.at.as_ref()?.1.item()
    }

    /// Returns only the current key, which is cheaper.
    pub(super) fn key(&self) -> Option<&[u8]> {
        self.at.as_ref()?.1.key()
    }

    /// # Errors
    /// Fails if the iterator is invalid because of a read error.
    pub(super) fn status(&self) -> Result<(), Error> {
        self.at.as_ref().map_or(Ok(()), |(_, rows)| rows.status().map_err(engine_error))
    }

    /// Moves to the next column family span if the current one is exhausted.
    fn go_on(&mut self) {
        if let Some((Stretch { end: Some(next), .. }, rows)) = &self.at
            && !rows.valid()
            && self.end.as_deref().is_none_or(|end| *next < end)
            && rows.status().is_ok()
        {
            self.seek(next);
        }
    }

    fn iterator(&self, stretch: Stretch<'_>) -> DBRawIterator<'a> {
        let mut options: ReadOptions = self.snapshot.options();
        options.set_total_order_seek(true);
        options.fill_cache(self.caching == Caching::Fill);
        options.set_max_skippable_internal_keys(self.removed_max);
        if let Some(end) = stretch.end.into_iter().chain(self.end.as_deref()).min() {
            options.set_iterate_upper_bound(end);
        }
        let db = &self.snapshot.generation().db;
        db.raw_iterator_cf_opt(column_families::named(db, stretch.family), options)
    }
}
