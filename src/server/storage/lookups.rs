//! Reading many rows by their keys, one at a time. RocksDB's own way reads them all before it says
//! how large any is, and so bounds no memory.

use bytes::Bytes;
use rocksdb::{DBRawIterator, ReadOptions};

use super::{Caching, Error, Snapshot, cursor::Overlay, engine::engine_error, tables::Table};

/// Rows to step over before a seek, removed ones included: a seek costs about as much.
const STEPS_MAX: u64 = 8;

/// Bytes of a row from which on stepping saves nothing: such rows have file blocks to themselves.
const LARGE_ROW_BYTES: usize = 16 << 10;

/// Where a row is likely to be among the others that are read. A wrong guess costs only time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Neighbours {
    None,
    /// The next one that is read comes shortly after it.
    Follow,
    /// It comes shortly after the one that was read last.
    Precede,
}

/// Reads rows of one table. Neighbours share the work of finding and reading their file block.
pub struct Lookups<'a> {
    snapshot: &'a Snapshot,
    overlay: Option<&'a Overlay>,
    table: Table,
    caching: Caching,
    options: ReadOptions,
    /// Made for the first row that has neighbours.
    walker: Option<DBRawIterator<'a>>,
}

impl<'a> Lookups<'a> {
    pub(super) fn new(
        snapshot: &'a Snapshot,
        overlay: Option<&'a Overlay>,
        table: Table,
        caching: Caching,
    ) -> Lookups<'a> {
        let mut options = snapshot.options();
        options.fill_cache(caching == Caching::Fill);
        Lookups { snapshot, overlay, table, caching, options, walker: None }
    }

    /// The row with this key, if there is one.
    ///
    /// # Errors
    /// The store can't be read, or the read is no longer wanted.
    pub fn get(&mut self, key: &[u8], neighbours: Neighbours) -> Result<Option<Bytes>, Error> {
        self.snapshot.check_wanted()?;
        let key = self.table.key(key);
        if let Some(changed) = self.overlay.and_then(|overlay| overlay.get(&key)) {
            return Ok(changed.clone());
        }
        if let Some(row) = self.walk_to(&key, neighbours) {
            return Ok(Some(row));
        }
        let row = self.snapshot.generation().db.get_pinned_opt(key, &self.options);
        Ok(row.map_err(engine_error)?.map(|row| Bytes::copy_from_slice(&row)))
    }

    /// `None` leaves the answer, or the error, to a lookup of the key alone.
    fn walk_to(&mut self, key: &[u8], neighbours: Neighbours) -> Option<Bytes> {
        let steps = match neighbours {
            Neighbours::None => return None,
            Neighbours::Follow => 0,
            Neighbours::Precede => STEPS_MAX,
        };
        let walker = self.walker.get_or_insert_with(|| {
            let mut options = ReadOptions::default();
            options.fill_cache(self.caching == Caching::Fill);
            options.set_max_skippable_internal_keys(STEPS_MAX);
            self.snapshot.raw_iterator(options)
        });
        for _ in 0..steps {
            match walker.item() {
                Some((at, row)) if at < key && row.len() < LARGE_ROW_BYTES => walker.next(),
                Some(_) | None => break,
            }
        }
        if walker.key() != Some(key) {
            walker.seek(key);
        }
        walker.item().filter(|(at, _)| *at == key).map(|(_, row)| Bytes::copy_from_slice(row))
    }
}
