//! A table cursor that merges a batch's pending changes with the stored rows.

use std::{
    collections::{BTreeMap, btree_map},
    ops::Bound::{Included, Unbounded},
};

use bytes::Bytes;

use super::{Caching, Error, Snapshot, raw_iterator::Walker, tables::Table};

/// A batch's pending changes by full key. `None` is a deletion.
pub(super) type Overlay = BTreeMap<Vec<u8>, Option<Bytes>>;

/// The upper bound of an iteration. RocksDB skips tombstones up to the next live row, so without a
/// bound a seek could scan far past the requested rows.
#[derive(Clone, Copy, Debug)]
pub enum End<'a> {
    OfTable,
    /// Stops before this key.
    Before(&'a [u8]),
    /// Stops after the keys with this prefix.
    OfPrefix(&'a [u8]),
}

/// Iterates over one table in key order.
pub struct Cursor<'a> {
    snapshot: &'a Snapshot,
    table: Table,
    /// The exclusive upper bound, as a full key.
    end: Vec<u8>,
    stored: Walker<'a>,
    overlay: Option<&'a Overlay>,
    changed: btree_map::Range<'a, Vec<u8>, Option<Bytes>>,
    next_changed: Option<(&'a [u8], &'a Option<Bytes>)>,
    at: At<'a>,
}

#[derive(Clone, Copy)]
enum At<'a> {
    Stored,
    Changed(&'a [u8], &'a [u8]),
    End,
}

static NO_OVERLAY: Overlay = Overlay::new();

impl End<'_> {
    /// Returns the exclusive upper bound in `table`, as a full key.
    pub(super) fn key(self, table: Table) -> Vec<u8> {
        let prefix: &[u8] = match self {
            End::OfTable => &[],
            End::Before(key) => return table.key(key),
            End::OfPrefix(prefix) => prefix,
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
    pub(super) fn over(
        snapshot: &'a Snapshot,
        (table, end): (Table, End<'_>),
        overlay: Option<&'a Overlay>,
    ) -> Cursor<'a> {
        Cursor::with(Caching::Fill, snapshot, (table, end), overlay)
    }

    /// Creates a cursor for a full table scan that does not populate the block cache.
    pub(super) fn aside(snapshot: &'a Snapshot, table: Table) -> Cursor<'a> {
        Cursor::with(Caching::Spare, snapshot, (table, End::OfTable), None)
    }

    fn with(
        caching: Caching,
        snapshot: &'a Snapshot,
        (table, end): (Table, End<'_>),
        overlay: Option<&'a Overlay>,
    ) -> Cursor<'a> {
        let end = end.key(table);
        let stored = Walker::new(snapshot, caching, Some(end.clone()));
        Cursor {
            snapshot,
            table,
            end,
            stored,
            overlay,
            changed: NO_OVERLAY.range::<[u8], _>(..),
            next_changed: None,
            at: At::End,
        }
    }

    /// Moves to the first row at or after `key`.
    pub fn seek(&mut self, key: &[u8]) -> Result<(), Error> {
        let full = self.table.key(key);
        self.stored.seek(&full);
        if let Some(overlay) = self.overlay {
            self.changed = overlay.range::<[u8], _>((Included(full.as_slice()), Unbounded));
            self.step_changed();
        }
        self.settle()
    }

    /// Advances to the next row. No-op at the end.
    pub fn step(&mut self) -> Result<(), Error> {
        self.snapshot.between_rows()?;
        match self.at {
            At::Stored => self.stored.step(),
            At::Changed(..) => self.step_changed(),
            At::End => return Ok(()),
        }
        self.settle()
    }

    /// Returns the current key and value, or `None` at the end.
    pub fn row(&self) -> Option<(&[u8], &[u8])> {
        let (key, value) = match self.at {
            At::Stored => self.stored.row()?,
            At::Changed(key, value) => (key, value),
            At::End => return None,
        };
        Some((&key[1..], value))
    }

    /// Returns only the current key, which is cheaper than [`Cursor::row`].
    pub fn key(&self) -> Option<&[u8]> {
        match self.at {
            At::Stored => self.stored.key()?.get(1..),
            At::Changed(key, _) => key.get(1..),
            At::End => None,
        }
    }

    fn step_changed(&mut self) {
        let next = self.changed.next().map(|(key, value)| (key.as_slice(), value));
        self.next_changed = next.filter(|(key, _)| *key < self.end.as_slice());
    }

    /// Positions the cursor on the smaller of the stored and pending keys. A pending change shadows
    /// a stored row with the same key.
    fn settle(&mut self) -> Result<(), Error> {
        loop {
            let stored = self.stored.key();
            if stored.is_none() {
                self.stored.status()?;
            }
            let Some((key, value)) = self.next_changed else {
                self.at = if stored.is_some() { At::Stored } else { At::End };
                return Ok(());
            };
            match stored {
                Some(stored) if stored < key => {
                    self.at = At::Stored;
                    return Ok(());
                }
                Some(stored) if stored == key => self.stored.step(),
                Some(_) | None => {}
            }
            match value {
                Some(value) => {
                    self.at = At::Changed(key, value);
                    return Ok(());
                }
                None => self.step_changed(),
            }
        }
    }
}
