//! Reading many rows by their keys, one at a time. RocksDB's own way reads them all before it says
//! how large any is, and so bounds no memory.

use bytes::{Bytes, BytesMut};
use rocksdb::ReadOptions;

use super::{
    Caching, End, Error, Snapshot, cursor::Overlay, engine::engine_error, raw_iterator::Walker,
    tables::Table,
};

/// Rows to step over before a seek, removed ones included: a seek costs about as much.
const STEPS_MAX: u64 = 8;

/// Bytes of a row from which on stepping saves nothing: such rows have file blocks to themselves.
const LARGE_ROW_BYTES: usize = 16 << 10;

/// Most bytes of an allocation that several rows share.
const SHARED_BYTES_MAX: usize = 64 << 10;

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
    /// The full key of the row that is read.
    key: Vec<u8>,
    copies: Copies,
    options: ReadOptions,
    /// For rows that have neighbours.
    walker: Walker<'a>,
}

/// Memory for rows. Small ones share allocations, which grow with what has been read: a few rows
/// hold little more than they need.
#[derive(Default)]
struct Copies {
    free: BytesMut,
    bytes: usize,
}

impl Copies {
    fn of(&mut self, row: &[u8]) -> Bytes {
        // What is left of an allocation is lost, so it must be a small part.
        if row.len() > SHARED_BYTES_MAX / 16 {
            return Bytes::copy_from_slice(row);
        }
        self.bytes += row.len();
        if self.free.capacity() < row.len() {
            self.free = BytesMut::with_capacity(self.bytes.min(SHARED_BYTES_MAX));
        }
        self.free.extend_from_slice(row);
        self.free.split().freeze()
    }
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
        let (key, copies) = (table.key(&[]), Copies::default());
        let walker = Walker::new(snapshot, caching, Some(End::OfTable.key(table)));
        Lookups { snapshot, overlay, key, copies, options, walker: walker.impatient(STEPS_MAX) }
    }

    /// The row with this key, if there is one.
    ///
    /// # Errors
    /// The store can't be read, or the read is no longer wanted.
    pub fn get(&mut self, key: &[u8], neighbours: Neighbours) -> Result<Option<Bytes>, Error> {
        self.snapshot.between_rows()?;
        self.key.truncate(size_of::<Table>());
        self.key.extend_from_slice(key);
        if let Some(changed) = self.overlay.and_then(|overlay| overlay.get(&self.key)) {
            return Ok(changed.clone());
        }
        if let Some(row) = self.walk_to(neighbours) {
            return Ok(Some(row));
        }
        let (generation, key) = (self.snapshot.generation(), &self.key);
        let row = generation.db.get_pinned_cf_opt(generation.family(key), key, &self.options);
        Ok(row.map_err(engine_error)?.map(|row| self.copies.of(&row)))
    }

    /// `None` leaves the answer, or the error, to a lookup of the key alone.
    fn walk_to(&mut self, neighbours: Neighbours) -> Option<Bytes> {
        let key = self.key.as_slice();
        let steps = match neighbours {
            Neighbours::None => return None,
            Neighbours::Follow => 0,
            Neighbours::Precede => STEPS_MAX,
        };
        let walker = &mut self.walker;
        for _ in 0..steps {
            match walker.row() {
                Some((at, row)) if at < key && row.len() < LARGE_ROW_BYTES => walker.step(),
                Some(_) | None => break,
            }
        }
        if walker.key() != Some(key) {
            walker.seek(key);
        }
        walker.row().filter(|(at, _)| *at == key).map(|(_, row)| self.copies.of(row))
    }
}
