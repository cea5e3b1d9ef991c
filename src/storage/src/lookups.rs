//! Batched point lookups that read one row at a time. RocksDB's `MultiGet` loads all rows before
//! reporting any size, so it cannot bound memory.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use rocksdb::ReadOptions;

use super::{
    Caching, Error, Snapshot, UpperBound,
    cursor::Overlay,
    db_iterator::DbIterator,
    engine::engine_error,
    layer::{self, Layer},
    tables::Table,
};

/// Maximum rows, including tombstones, to step over instead of seeking. A seek costs about the
/// same.
const STEPS_MAX: u64 = 8;

/// Row size at which stepping stops paying off, because each row has its own data block.
const LARGE_ROW_BYTES: usize = 16 << 10;

/// Maximum size of an allocation shared by several rows.
const CHUNK_BYTES_MAX: usize = 64 << 10;

/// A hint about a row's proximity to the other rows being read. A wrong hint only costs time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Locality {
    None,
    /// The next row to be read is shortly after this one.
    NearNext,
    /// This row is shortly after the previous one read.
    NearPrevious,
}

/// Looks up rows in one table. Adjacent rows share the cost of finding and reading a block.
pub struct Lookups<'a> {
    snapshot: &'a Snapshot,
    layers: &'a [Arc<Layer>],
    overlay: Option<&'a Overlay>,
    /// Buffer for the full key being looked up.
    key: Vec<u8>,
    arena: Arena,
    options: ReadOptions,
    /// Used for adjacent rows.
    iter: DbIterator<'a>,
}

/// Allocates row copies. Small rows share chunks that grow with the bytes read so far, so that a
/// small result retains little extra memory.
#[derive(Default)]
struct Arena {
    free: BytesMut,
    bytes: usize,
}

impl Arena {
    fn copy(&mut self, row: &[u8]) -> Bytes {
        // The tail of a chunk is wasted, so only rows much smaller than a chunk may share one.
        if row.len() > CHUNK_BYTES_MAX / 16 {
            return Bytes::copy_from_slice(row);
        }
        self.bytes += row.len();
        if self.free.capacity() < row.len() {
            self.free = BytesMut::with_capacity(self.bytes.min(CHUNK_BYTES_MAX));
        }
        self.free.extend_from_slice(row);
        self.free.split().freeze()
    }
}

impl<'a> Lookups<'a> {
    pub(super) fn new(
        snapshot: &'a Snapshot,
        layers: &'a [Arc<Layer>],
        overlay: Option<&'a Overlay>,
        table: Table,
        caching: Caching,
    ) -> Lookups<'a> {
        let mut options = snapshot.options();
        options.fill_cache(caching == Caching::Fill);
        let key = table.key(&[]);
        let arena = Arena::default();
        let iter = DbIterator::new(snapshot, caching, Some(UpperBound::Table.key(table)));
        Lookups {
            snapshot,
            layers,
            overlay,
            key,
            arena,
            options,
            iter: iter.with_skip_limit(STEPS_MAX),
        }
    }

    /// Returns the row with `key`, if any.
    ///
    /// # Errors
    /// Fails on a storage error or if the read was cancelled.
    pub fn get(&mut self, key: &[u8], locality: Locality) -> Result<Option<Bytes>, Error> {
        self.snapshot.yield_point()?;
        self.key.truncate(size_of::<Table>());
        self.key.extend_from_slice(key);
        if let Some(pending) = self.overlay.and_then(|overlay| overlay.get(&self.key)) {
            return Ok(pending.clone());
        }
        if let Some(row) = layer::get(self.layers, &self.key) {
            return Ok(row);
        }
        if let Some(row) = self.get_nearby(locality) {
            return Ok(Some(row));
        }
        let generation = self.snapshot.generation();
        let key = &self.key;
        let row = generation.db.get_pinned_cf_opt(generation.family(key), key, &self.options);
        Ok(row.map_err(engine_error)?.map(|row| self.arena.copy(&row)))
    }

    /// Tries to read the row through the iterator. On `None` the caller falls back to a point get,
    /// which also reports any error.
    fn get_nearby(&mut self, locality: Locality) -> Option<Bytes> {
        let key = self.key.as_slice();
        let steps = match locality {
            Locality::None => return None,
            Locality::NearNext => 0,
            Locality::NearPrevious => STEPS_MAX,
        };
        let iter = &mut self.iter;
        for _ in 0..steps {
            match iter.row() {
                Some((k, row)) if k < key && row.len() < LARGE_ROW_BYTES => iter.step(),
                Some(_) | None => break,
            }
        }
        if iter.key() != Some(key) {
            iter.seek(key);
        }
        iter.row().filter(|(k, _)| *k == key).map(|(_, row)| self.arena.copy(row))
    }
}
