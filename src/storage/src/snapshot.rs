//! Immutable point-in-time views of the store.

use std::sync::{
    Arc, OnceLock, Weak,
    atomic::{AtomicBool, Ordering},
};

use bytes::Bytes;
use rocksdb::{DBRawIterator, ReadOptions};
use self_cell::self_cell;

use super::{
    Batch, Caching, Cursor, Error, Export, FoundVersion, KeyCountCache, Lookups, Position, Rows,
    Scope, UpperBound,
    engine::engine_error,
    generation::Generation,
    layer::{self, Layer},
    read_point::ReadPointCache,
    tables::{self, MetaKey, Table},
    yield_cpu,
};
use orrery_types::Revision;

type Pinned<'a> = rocksdb::Snapshot<'a>;

// A RocksDB snapshot borrows its database. Bundling the two makes the snapshot an owned value.
self_cell!(
    struct Owned {
        owner: Arc<Generation>,
        #[covariant]
        dependent: Pinned,
    }
);

/// A RocksDB snapshot of one generation, shared between readers.
pub(super) struct ReadPoint {
    owned: Owned,
    /// The backlog at the time of the RocksDB snapshot.
    layers: Vec<Arc<Layer>>,
    /// Caches the head row, which every read needs first.
    head: OnceLock<Result<Option<Bytes>, Error>>,
}

/// An immutable view of the whole store. It pins old rows, so hold it no longer than one request.
pub struct Snapshot {
    point: Arc<ReadPoint>,
    scope: Scope,
    /// Invalidated when a batch is written.
    latest: Weak<ReadPointCache>,
    /// Allocated lazily, because few reads can be cancelled.
    cancelled: OnceLock<Arc<AtomicBool>>,
    caches_counts: bool,
}

/// Cancels reads of its snapshot when dropped. See [`Snapshot::cancel_on_drop`].
#[must_use]
pub struct CancelGuard(Arc<AtomicBool>);

impl Drop for CancelGuard {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl ReadPoint {
    pub(super) fn new(generation: Arc<Generation>) -> ReadPoint {
        let snapshot = || Owned::new(generation.clone(), |generation| generation.db.snapshot());
        let (layers, owned) = generation.backlog.layers_with(snapshot);
        ReadPoint { owned, layers, head: OnceLock::new() }
    }
}

impl Snapshot {
    pub(super) fn new(point: Arc<ReadPoint>, scope: Scope, latest: Weak<ReadPointCache>) -> Self {
        Snapshot { point, scope, latest, cancelled: OnceLock::new(), caches_counts: true }
    }

    /// Invalidates the shared read point after a write, so that new snapshots see the write.
    pub(super) fn invalidate(&self) {
        if let Some(latest) = self.latest.upgrade() {
            latest.invalidate();
        }
    }

    /// Returns the current size of the store, including deleted rows.
    pub fn store_bytes(&self) -> u64 {
        self.generation().sizes().on_disk
    }

    /// Flushes the store, and returns the current size of RocksDB's index of its keys.
    ///
    /// # Errors
    /// Fails if RocksDB does.
    pub fn measure_key_index(&self) -> Result<usize, Error> {
        self.generation().flush()?;
        self.generation().stats().key_index_bytes()
    }

    /// Returns another snapshot of the same state.
    pub fn share(&self) -> Snapshot {
        Snapshot::new(self.point.clone(), self.scope, self.latest.clone())
    }

    /// Like [`Snapshot::share`], but each count scans its keys, as it does in apply.
    pub fn share_uncached(&self) -> Snapshot {
        Snapshot { caches_counts: false, ..self.share() }
    }

    /// Returns the store's scope.
    pub fn scope(&self) -> Scope {
        self.scope
    }

    /// Returns the generation number, which changes whenever a Raft snapshot is installed.
    pub fn generation_id(&self) -> u64 {
        self.generation().number()
    }

    pub(super) fn generation(&self) -> &Generation {
        self.point.owned.borrow_owner()
    }

    /// Returns the changes that may not be in RocksDB yet, oldest first.
    pub(super) fn layers(&self) -> &[Arc<Layer>] {
        &self.point.layers
    }

    /// Returns a guard that cancels reads when dropped. Hold it while awaiting a read on another
    /// thread, which would otherwise keep running after the caller is gone.
    pub fn cancel_on_drop(&self) -> CancelGuard {
        CancelGuard(self.cancelled.get_or_init(Arc::default).clone())
    }

    /// Yields the CPU if due, and checks for cancellation. Called between rows.
    ///
    /// # Errors
    /// Fails with [`Error::Cancelled`] if the read was cancelled.
    pub(super) fn yield_point(&self) -> Result<(), Error> {
        yield_cpu::maybe_yield();
        if self.cancelled.get().is_some_and(|flag| flag.load(Ordering::Relaxed)) {
            Err(Error::Cancelled)
        } else {
            Ok(())
        }
    }

    /// Starts a write batch on top of this snapshot.
    pub fn batch(&self) -> Batch<'_> {
        Batch::new(self)
    }

    /// Exports the whole store as chunks for [`super::Import`].
    pub fn export(&self) -> Export<'_> {
        self.export_scope(Scope::Everything)
    }

    /// Exports the rows in `scope`.
    pub fn export_scope(&self, scope: Scope) -> Export<'_> {
        Export::new(self, scope)
    }

    /// Like [`Rows::cursor`], for a full table scan that does not populate the block cache.
    pub fn uncached_cursor(&self, table: Table) -> Cursor<'_> {
        Cursor::uncached(self, table)
    }

    /// Returns the CRC32C of all rows and their lengths, in key order.
    pub fn checksum(&self) -> Result<u32, Error> {
        let mut export = self.export();
        export.by_ref().try_for_each(|chunk| self.yield_point().and(chunk.map(drop)))?;
        Ok(export.checksum())
    }

    /// Returns the applied Raft position.
    pub fn position(&self) -> Result<Position, Error> {
        position(self)
    }

    /// Returns read options bound to this snapshot.
    pub(super) fn options(&self) -> ReadOptions {
        let mut options = ReadOptions::default();
        options.set_snapshot(self.point.owned.borrow_dependent());
        options
    }

    /// Returns a prefix iterator for [`seek_version`]. It skips files by Bloom filter, and never
    /// scans the tombstones of other keys.
    pub(super) fn version_iter(&self) -> DBRawIterator<'_> {
        let mut options = self.options();
        options.set_prefix_same_as_start(true);
        self.generation().db.raw_iterator_opt(options)
    }

    fn read(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let generation = self.generation();
        let key = table.key(key);
        if let Some(row) = layer::get(self.layers(), &key) {
            return Ok(row);
        }
        let row = generation.db.get_pinned_cf_opt(generation.family(&key), &key, &self.options());
        Ok(row.map_err(engine_error)?.map(|row| Bytes::copy_from_slice(&row)))
    }
}

/// Implements [`Rows::newest_version`] for stored rows, using a [`Snapshot::version_iter`].
pub(super) fn seek_version(
    iter: &mut DBRawIterator<'_>,
    key: &[u8],
    rev: Revision,
) -> Result<Option<FoundVersion>, Error> {
    iter.seek(Table::Versions.key(&tables::version_key(key, rev)));
    let Some((row_key, row)) = iter.item() else {
        return iter.status().map(|()| None).map_err(engine_error);
    };
    Ok(version_of(key, row_key)?.map(|main| (main, Bytes::copy_from_slice(row))))
}

/// Implements [`Rows::newest_version`] with a cursor bounded to `key`.
pub(super) fn first_version(
    rows: &dyn Rows,
    key: &[u8],
    rev: Revision,
) -> Result<Option<FoundVersion>, Error> {
    let mut cursor = rows.cursor_to(Table::Versions, UpperBound::Prefix(key));
    cursor.seek(&tables::version_key(key, rev))?;
    let Some((row_key, row)) = cursor.row() else { return Ok(None) };
    let parsed = tables::parse_version_key(row_key);
    let (_, main) = parsed.ok_or_else(|| Table::Versions.corrupt("key"))?;
    Ok(Some((main, Bytes::copy_from_slice(row))))
}

/// Returns the revision in `row_key`, or `None` if the row is not a version of `key`.
pub(super) fn version_of(key: &[u8], row_key: &[u8]) -> Result<Option<Revision>, Error> {
    let Some(row_key) = row_key.strip_prefix(&[Table::Versions as u8]) else { return Ok(None) };
    let parsed = tables::parse_version_key(row_key);
    let (user_key, main) = parsed.ok_or_else(|| Table::Versions.corrupt("key"))?;
    Ok((user_key == key).then_some(main))
}

/// Reads the applied Raft position from a snapshot or a batch.
pub(super) fn position(rows: &dyn Rows) -> Result<Position, Error> {
    let corrupt = || Table::Meta.corrupt("log id");
    let row = rows.get(Table::Meta, &MetaKey::Applied.key())?;
    let applied = match row {
        Some(row) => Some(tables::decode_log_id(&row).ok_or_else(corrupt)?.0),
        None => None,
    };
    let row = rows.get(Table::Meta, &MetaKey::Membership.key())?;
    let membership = match row {
        Some(row) => {
            let (id, membership) = tables::decode_log_id(&row).ok_or_else(corrupt)?;
            Some((id, row.slice_ref(membership)))
        }
        None => None,
    };
    Ok(Position { applied, membership })
}

impl Rows for Snapshot {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Error> {
        if table == Table::Meta && key == MetaKey::Head.key() {
            self.point.head.get_or_init(|| self.read(table, key)).clone()
        } else {
            self.read(table, key)
        }
    }

    fn lookups(&self, table: Table, caching: Caching) -> Lookups<'_> {
        Lookups::new(self, self.layers(), None, table, caching)
    }

    fn newest_version(&self, key: &[u8], rev: Revision) -> Result<Option<FoundVersion>, Error> {
        let merge = || first_version(self, key, rev);
        if layer::has_deletion(self.layers()) {
            return merge();
        }
        if let Some(version) = self.generation().versions.at(key, rev) {
            return Ok(Some(version));
        }
        let stored = seek_version(&mut self.version_iter(), key, rev)?;
        let overlays = self.layers().iter().filter_map(|layer| layer.overlay());
        layer::newest_version(overlays, key, rev, stored, merge)
    }

    fn cursor_to(&self, table: Table, end: UpperBound<'_>) -> Cursor<'_> {
        Cursor::new(self, self.layers(), table, end, None)
    }

    fn key_counts(&self) -> Option<&KeyCountCache> {
        self.caches_counts.then(|| &self.generation().key_counts)
    }
}
