//! The state machine's storage: a single RocksDB. `tables.rs` defines all tables and encodings.

pub mod metering;
pub mod tables;

mod backlog;
mod batch;
mod bulk_deletion;
mod column_families;
mod cursor;
mod db_iterator;
mod defrag;
mod directory;
mod disk_space;
mod encryption;
mod engine;
mod generation;
mod key_count;
mod layer;
mod live_size;
mod lookups;
mod memory_budget;
mod observe;
mod off_thread;
#[cfg(any(test, feature = "test-util"))]
pub mod perf_counters;
mod raw_iterator;
mod read_point;
mod scan_turns;
mod scope;
mod sizes;
mod snapshot;
mod transfer;
mod tuning;
mod verify;
mod version_cache;
mod yield_cpu;

#[cfg(test)]
pub(crate) mod tests;

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use arc_swap::ArcSwap;
use bytes::Bytes;

use engine::Engine;
use generation::Generation;
use orrery_encryption::Keyring;
use orrery_types::{LogId, Revision};
use read_point::ReadPointCache;
use snapshot::ReadPoint;
use tables::Table;

pub use batch::Batch;
pub use bulk_deletion::{BulkDeletion, KeyList};
pub use column_families::Format;
pub use cursor::{Cursor, UpperBound};
pub use directory::{exists, is_marked_encrypted};
pub use disk_space::{SizeUnit, check_free_space, free_bytes, share_of_disk, total_bytes};
pub use encryption::key_usage;
pub use key_count::{CountGap, KeyChange, KeyCountCache, RangeBoundaries};
pub use lookups::{Locality, Lookups};
pub use memory_budget::MemoryBudget;
pub use observe::observe_writes;
pub use off_thread::{join_task, off_thread, spawn_off_thread};
pub use scope::Scope;
pub use snapshot::Snapshot;
pub use transfer::{CHUNK_BYTES, Export, Import};
pub use verify::take_corruption_flag;
pub use yield_cpu::{in_turn, no_yield_if, run_time, yielding};

/// A handle to the open store. Cheap to clone.
#[derive(Clone)]
pub struct Storage {
    inner: Arc<Inner>,
    scope: Scope,
}

struct Inner {
    latest: Arc<ReadPointCache>,
    engine: Engine,
    /// Installing a snapshot replaces the generation; readers of the old one keep it alive.
    current: ArcSwap<Generation>,
    /// The highest generation number allocated, including unfinished imports.
    last_gen: AtomicU64,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    Engine(String),
    #[error("{table}: row does not decode: {reason}")]
    Corrupt { table: &'static str, reason: String },
    #[error("{path}: {reason}")]
    Files { path: PathBuf, reason: String },
    /// Files of the store are corrupt or missing. A member may quarantine its data for this.
    #[error("{0}")]
    CorruptFiles(String),
    /// The received data does not match the announced snapshot. The store is unchanged.
    #[error("snapshot rejected: {0}")]
    Import(&'static str),
    /// See [`Snapshot::cancel_on_drop`].
    #[error("read was cancelled")]
    Cancelled,
    /// The result of a read exceeds its share of the memory. Never returned while applying.
    #[error("the result does not fit into this member's memory")]
    TooLarge,
}

/// The location of the store's files.
#[derive(Clone, Copy)]
pub enum Location<'a> {
    Directory(&'a Path),
    /// A directory whose files are encrypted if the keyring has an active key.
    WithKeys(&'a Path, &'a Keyring),
    /// For tests and simulation: RocksDB's in-memory environment.
    Memory,
}

/// The Raft position of the applied state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Position {
    pub applied: Option<LogId>,
    /// The latest Raft membership, with the id of its entry.
    pub membership: Option<(LogId, Bytes)>,
}

/// The uncompressed size of all rows, and an estimate of the live part. See `sizes.rs` for what is
/// counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    pub on_disk: u64,
    pub in_use: u64,
}

/// The revision of a key's version, and its row in [`Table::Versions`].
pub type FoundVersion = (Revision, Bytes);

/// Controls whether a read populates the block cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caching {
    Fill,
    /// For large scans, which would evict the working set.
    Bypass,
}

/// Read access to rows: a [`Snapshot`], or a [`Batch`] including its pending changes.
pub trait Rows {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Error>;

    /// Returns a reader for many point lookups in one table. Cheapest in key order.
    fn lookups(&self, table: Table, caching: Caching) -> Lookups<'_>;

    /// Returns a user key's latest version at or before `rev`, including tombstones. `key` must be
    /// encoded by [`tables::escape`], and `rev` must not exceed the current revision.
    fn newest_version(&self, key: &[u8], rev: Revision) -> Result<Option<FoundVersion>, Error>;

    /// Returns a cursor in key order, up to `end`. It is unpositioned until [`Cursor::seek`].
    fn cursor_to(&self, table: Table, end: UpperBound<'_>) -> Cursor<'_>;

    /// Returns a cursor over a whole table.
    fn cursor(&self, table: Table) -> Cursor<'_> {
        self.cursor_to(table, UpperBound::Table)
    }

    /// Returns the key count cache, or `None` if it may not reflect these rows.
    fn key_counts(&self) -> Option<&KeyCountCache>;
}

impl Storage {
    /// Opens the store and converts it to the newest format, which is nearly instant. Creates it if
    /// needed.
    ///
    /// # Errors
    /// Fails with [`Error::CorruptFiles`] if the directory is inconsistent, and with
    /// [`Error::Files`] if it cannot be used or has a newer format.
    pub fn open(location: Location<'_>) -> Result<Storage, Error> {
        Storage::open_observed(location, &mut |_| ())
    }

    /// Opens a store for temporary data in an empty directory. Its key is stored nowhere, so files
    /// that a crash leaves behind are unreadable.
    pub fn open_scratch(dir: &Path) -> Result<Storage, Error> {
        Storage::open(Location::WithKeys(dir, &Keyring::ephemeral()))
    }

    /// Calls `step` at each crash point of a conversion.
    fn open_observed(
        location: Location<'_>,
        step: &mut dyn FnMut(&'static str),
    ) -> Result<Storage, Error> {
        let engine = Engine::new(location)?;
        let generation = engine.open_current(step)?;
        Ok(Storage::new(engine, generation))
    }

    /// Opens a store with missing files, such as a copy taken while it was open, at the latest
    /// state for which all files exist.
    ///
    /// `can_replay` must return whether all entries after the given one are available elsewhere.
    ///
    /// # Errors
    /// Fails, and changes nothing, if there is no such state or `can_replay`
    /// returns false.
    pub fn open_partial(
        location: Location<'_>,
        can_replay: impl FnOnce(LogId) -> bool,
    ) -> Result<Storage, Error> {
        let engine = Engine::new(location)?;
        let generation = engine.open_partial(can_replay)?;
        Ok(Storage::new(engine, generation))
    }

    fn new(engine: Engine, generation: Generation) -> Storage {
        let last_gen = AtomicU64::new(generation.number());
        let current = ArcSwap::from_pointee(generation);
        let inner = Arc::new(Inner { latest: Arc::default(), engine, current, last_gen });
        Storage { inner, scope: Scope::Everything }
    }

    /// Restricts the store to `scope`; imports skip all other rows. Must be called before the first
    /// write.
    pub fn with_scope(self, scope: Scope) -> Storage {
        Storage { scope, ..self }
    }

    pub fn scope(&self) -> Scope {
        self.scope
    }

    pub fn snapshot(&self) -> Snapshot {
        let Inner { latest, current, .. } = &*self.inner;
        let point = latest.get_or(|| ReadPoint::new(current.load_full()));
        Snapshot::new(point, self.scope, Arc::downgrade(latest))
    }

    /// Blocks until everything applied before the call is durable.
    pub fn flush(&self) -> Result<(), Error> {
        self.inner.current.load_full().flush()
    }

    /// Returns the last entry up to which the state is known to be durable.
    pub fn durable(&self) -> Option<LogId> {
        self.inner.current.load().durable()
    }

    pub fn sizes(&self) -> Sizes {
        self.inner.current.load().sizes()
    }

    /// Returns the number of open [`Snapshot`]s.
    pub fn open_snapshots(&self) -> u64 {
        Arc::weak_count(&self.inner.latest) as u64
    }

    /// Rewrites all files to reclaim the space of deleted rows, without blocking reads or writes.
    /// Takes longer for larger stores, and needs [`SizeUnit::compaction_bytes`] of free space.
    ///
    /// Returns false if it stopped early because long reads pin the space it needs.
    pub fn reclaim(&self) -> Result<bool, Error> {
        self.inner.current.load_full().reclaim()
    }

    /// Enables or disables RocksDB's automatic compactions, which use space before freeing any.
    pub fn set_auto_compaction(&self, enabled: bool) -> Result<(), Error> {
        self.inner.current.load_full().set_auto_compaction(enabled)
    }

    /// Returns the row count of all files and memtables, including deleted rows and tombstones.
    pub fn row_count(&self) -> u64 {
        self.inner.current.load().row_count()
    }

    /// Returns the total size of the SST files.
    pub fn file_bytes(&self) -> u64 {
        self.inner.current.load().file_bytes()
    }

    /// Starts importing a snapshot from another member. Readers and writers keep using the current
    /// state until [`Import::finish`].
    pub fn begin_import(&self) -> Result<Import, Error> {
        let number = self.inner.last_gen.fetch_add(1, Ordering::Relaxed) + 1;
        Ok(Import::new(self.clone(), self.inner.engine.create(number)?))
    }

    /// Copies `snapshot`, which may be from any store, into an import that is ready to finish.
    pub fn import_from(&self, snapshot: &Snapshot) -> Result<Import, Error> {
        let mut import = self.begin_import()?;
        snapshot.export().try_for_each(|chunk| import.chunk(chunk?))?;
        Ok(import)
    }

    /// Makes a complete, flushed generation current: first on disk, then in memory.
    fn switch(
        &self,
        next: Arc<Generation>,
        step: &mut dyn FnMut(&'static str),
    ) -> Result<(), Error> {
        self.inner.engine.set_current(&next, step)?;
        let old = self.inner.current.swap(next);
        old.retire();
        self.inner.latest.invalidate();
        step("swapped");
        Ok(())
    }
}

impl fmt::Debug for Storage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Storage").field("generation", &self.inner.current.load().number()).finish()
    }
}
