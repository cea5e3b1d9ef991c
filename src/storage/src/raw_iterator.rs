//! Iteration over raw rows in key order: those in RocksDB, merged with the layers above them.

use std::sync::Arc;

use super::{
    Caching, Error, Snapshot,
    db_iterator::DbIterator,
    layer::{Layer, LayerRows, Row},
};

/// Iterates over rows by full key. Invalid until the first [`RawIterator::seek`].
pub(super) struct RawIterator<'a> {
    stored: DbIterator<'a>,
    layers: &'a [Arc<Layer>],
    /// The next row of each layer that has one, and the rows after it. Newest layer first.
    heads: Vec<(Row, LayerRows<'a>)>,
    /// The current row, if it comes from a layer.
    current: Option<Row>,
}

impl<'a> RawIterator<'a> {
    /// `layers` is ordered oldest first. `end` is the exclusive upper bound.
    pub(super) fn new(
        snapshot: &'a Snapshot,
        layers: &'a [Arc<Layer>],
        caching: Caching,
        end: Option<Vec<u8>>,
    ) -> Self {
        let stored = DbIterator::new(snapshot, caching, end);
        RawIterator { stored, layers, heads: Vec::new(), current: None }
    }

    /// Seeks to the first row at or after `key`.
    pub(super) fn seek(&mut self, key: &[u8]) {
        self.stored.seek(key);
        let rows = self.layers.iter().rev().map(|layer| layer.rows_from(key));
        self.heads = rows.filter_map(|mut rows| Some((rows.next()?, rows))).collect();
        self.current = self.next_from_layers();
    }

    /// Advances to the next row, if the iterator is valid.
    pub(super) fn step(&mut self) {
        if self.current.is_none() {
            self.stored.step();
        }
        self.current = self.next_from_layers();
    }

    /// Returns the current key and value, or `None` at the end or after an error.
    pub(super) fn row(&self) -> Option<(&[u8], &[u8])> {
        match &self.current {
            Some((key, value)) => Some((key, value.as_deref()?)),
            None => self.stored.row(),
        }
    }

    /// Returns only the current key, which is cheaper.
    pub(super) fn key(&self) -> Option<&[u8]> {
        self.current.as_ref().map_or_else(|| self.stored.key(), |(key, _)| Some(key))
    }

    /// # Errors
    /// Fails if the iterator is invalid because of a read error.
    pub(super) fn status(&self) -> Result<(), Error> {
        self.stored.status()
    }

    /// Takes the next row unless it is a stored one. Skips deleted and shadowed rows.
    fn next_from_layers(&mut self) -> Option<Row> {
        loop {
            // Among equal keys, `min_by_key` returns the first, which is the newest.
            let next = self.heads.iter().map(|(row, _)| row).min_by_key(|(key, _)| key)?;
            let key = next.0.as_slice();
            match self.stored.key() {
                Some(stored) if stored < key => return None,
                Some(stored) if stored == key => self.stored.step(),
                None if self.stored.is_past_end(key) || self.status().is_err() => return None,
                Some(_) | None => {}
            }
            let next = next.clone();
            for i in (0..self.heads.len()).rev() {
                let (head, rest) = &mut self.heads[i];
                if head.0 != next.0 {
                    continue;
                }
                match rest.next() {
                    Some(row) => *head = row,
                    None => drop(self.heads.remove(i)),
                }
            }
            if next.1.is_some() {
                return Some(next);
            }
        }
    }
}
