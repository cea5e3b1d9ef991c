//! A table cursor that merges a batch's pending changes with the stored rows.

use std::{
    collections::{BTreeMap, btree_map},
    ops::Bound::{Included, Unbounded},
    sync::Arc,
};

use bytes::Bytes;

use super::{Caching, Error, Snapshot, layer::Layer, raw_iterator::RawIterator, tables::Table};

/// A batch's pending changes by full key. `None` is a deletion.
pub(super) type Overlay = BTreeMap<Vec<u8>, Option<Bytes>>;

/// The upper bound of an iteration. RocksDB skips tombstones up to the next live row, so without a
/// bound a seek could scan far past the requested rows.
#[derive(Clone, Copy, Debug)]
pub enum UpperBound<'a> {
    Table,
    /// Stops before this key.
    Before(&'a [u8]),
    /// Stops after the keys with this prefix.
    Prefix(&'a [u8]),
}

/// Iterates over one table in key order.
pub struct Cursor<'a> {
    snapshot: &'a Snapshot,
    table: Table,
    /// The exclusive upper bound, as a full key.
    end: Vec<u8>,
    stored: RawIterator<'a>,
    overlay: Option<&'a Overlay>,
    pending: btree_map::Range<'a, Vec<u8>, Option<Bytes>>,
    next_pending: Option<(&'a [u8], &'a Option<Bytes>)>,
    pos: Pos<'a>,
}

#[derive(Clone, Copy)]
enum Pos<'a> {
    Stored,
    Pending(&'a [u8], &'a [u8]),
    End,
}

static NO_OVERLAY: Overlay = Overlay::new();

impl UpperBound<'_> {
    /// Returns the exclusive upper bound in `table`, as a full key.
    pub(super) fn key(self, table: Table) -> Vec<u8> {
        let prefix: &[u8] = match self {
            UpperBound::Table => &[],
            UpperBound::Before(key) => return table.key(key),
            UpperBound::Prefix(prefix) => prefix,
        };
        let mut end = table.key(prefix);
        // The table id is below 0xFF, so the key never becomes empty.
        while end.pop_if(|last| *last == u8::MAX).is_some() {}
        if let Some(last) = end.last_mut() {
            *last += 1;
        }
        end
    }
}

impl<'a> Cursor<'a> {
    pub(super) fn new(
        snapshot: &'a Snapshot,
        layers: &'a [Arc<Layer>],
        table: Table,
        end: UpperBound<'_>,
        overlay: Option<&'a Overlay>,
    ) -> Cursor<'a> {
        Cursor::with_caching(Caching::Fill, snapshot, layers, table, end, overlay)
    }

    /// Creates a cursor for a full table scan that does not populate the block cache.
    pub(super) fn uncached(snapshot: &'a Snapshot, table: Table) -> Cursor<'a> {
        Cursor::with_caching(
            Caching::Bypass,
            snapshot,
            snapshot.layers(),
            table,
            UpperBound::Table,
            None,
        )
    }

    fn with_caching(
        caching: Caching,
        snapshot: &'a Snapshot,
        layers: &'a [Arc<Layer>],
        table: Table,
        end: UpperBound<'_>,
        overlay: Option<&'a Overlay>,
    ) -> Cursor<'a> {
        let end = end.key(table);
        let stored = RawIterator::new(snapshot, layers, caching, Some(end.clone()));
        let pending = NO_OVERLAY.range::<[u8], _>(..);
        Cursor { snapshot, table, end, stored, overlay, pending, next_pending: None, pos: Pos::End }
    }

    /// Moves to the first row at or after `key`.
    pub fn seek(&mut self, key: &[u8]) -> Result<(), Error> {
        let full = self.table.key(key);
        self.stored.seek(&full);
        if let Some(overlay) = self.overlay {
            self.pending = overlay.range::<[u8], _>((Included(full.as_slice()), Unbounded));
            self.step_pending();
        }
        self.merge()
    }

    /// Advances to the next row. No-op at the end.
    pub fn step(&mut self) -> Result<(), Error> {
        self.snapshot.yield_point()?;
        match self.pos {
            Pos::Stored => self.stored.step(),
            Pos::Pending(..) => self.step_pending(),
            Pos::End => return Ok(()),
        }
        self.merge()
    }

    /// Returns the current key and value, or `None` at the end.
    pub fn row(&self) -> Option<(&[u8], &[u8])> {
        let (key, value) = match self.pos {
            Pos::Stored => self.stored.row()?,
            Pos::Pending(key, value) => (key, value),
            Pos::End => return None,
        };
        Some((&key[1..], value))
    }

    /// Returns only the current key, which is cheaper than [`Cursor::row`].
    pub fn key(&self) -> Option<&[u8]> {
        match self.pos {
            Pos::Stored => self.stored.key()?.get(1..),
            Pos::Pending(key, _) => key.get(1..),
            Pos::End => None,
        }
    }

    fn step_pending(&mut self) {
        let next = self.pending.next().map(|(key, value)| (key.as_slice(), value));
        self.next_pending = next.filter(|(key, _)| *key < self.end.as_slice());
    }

    /// Positions the cursor on the smaller of the stored and pending keys. A pending change shadows
    /// a stored row with the same key.
    fn merge(&mut self) -> Result<(), Error> {
        loop {
            let stored = self.stored.key();
            if stored.is_none() {
                self.stored.status()?;
            }
            let Some((key, value)) = self.next_pending else {
                self.pos = if stored.is_some() { Pos::Stored } else { Pos::End };
                return Ok(());
            };
            match stored {
                Some(stored) if stored < key => {
                    self.pos = Pos::Stored;
                    return Ok(());
                }
                Some(stored) if stored == key => self.stored.step(),
                Some(_) | None => {}
            }
            match value {
                Some(value) => {
                    self.pos = Pos::Pending(key, value);
                    return Ok(());
                }
                None => self.step_pending(),
            }
        }
    }
}
