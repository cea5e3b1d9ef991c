//! Stored rows in the order of their keys, whichever family has them.

use rocksdb::{DBRawIterator, ReadOptions};

use super::{
    Caching, Error, Snapshot,
    column_families::{self, Stretch},
    engine::engine_error,
};

/// Walks the rows of a snapshot by their stored keys; on no row before the first [`Walker::seek`].
pub(super) struct Walker<'a> {
    snapshot: &'a Snapshot,
    caching: Caching,
    /// The first key that is not walked; `None` for all.
    end: Option<Vec<u8>>,
    /// Removed rows that a step may pass before it fails; 0 for any number.
    removed_max: u64,
    at: Option<(Stretch<'a>, DBRawIterator<'a>)>,
}

impl<'a> Walker<'a> {
    pub(super) fn new(snapshot: &'a Snapshot, caching: Caching, end: Option<Vec<u8>>) -> Self {
        Walker { snapshot, caching, end, removed_max: 0, at: None }
    }

    /// One that fails rather than step over more removed rows than these.
    pub(super) fn impatient(self, removed_max: u64) -> Self {
        Walker { removed_max, ..self }
    }

    /// Goes to the first row at or after `key`.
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

    /// Goes to the next row, if it is on one.
    pub(super) fn step(&mut self) {
        if let Some((_, rows)) = &mut self.at {
            rows.next();
        }
        self.go_on();
    }

    /// Key and value of the current row; `None` after the last one, and after an error.
    pub(super) fn row(&self) -> Option<(&[u8], &[u8])> {
        self.at.as_ref()?.1.item()
    }

    /// The key alone, which costs less.
    pub(super) fn key(&self) -> Option<&[u8]> {
        self.at.as_ref()?.1.key()
    }

    /// # Errors
    /// It is on no row because one could not be read.
    pub(super) fn status(&self) -> Result<(), Error> {
        self.at.as_ref().map_or(Ok(()), |(_, rows)| rows.status().map_err(engine_error))
    }

    /// Continues in the next stretch if this one has no more rows.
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
