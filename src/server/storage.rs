//! The state on disk: one RocksDB, whose tables are all described in one file.

pub mod metering;
pub mod tables;

mod batch;
mod column_families;
mod cursor;
mod defrag;
mod directory;
mod disk_space;
mod engine;
mod generation;
mod key_count;
mod lookups;
mod observe;
mod off_thread;
mod raw_iterator;
mod read_point;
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

use base::types::{LogId, Revision};
use engine::Engine;
use generation::Generation;
use read_point::Latest;
use snapshot::Moment;
use tables::Table;

pub use batch::Batch;
pub use column_families::Format;
pub use cursor::{Cursor, End};
pub(crate) use disk_space::{Unit, check_room, free_bytes, share_of_disk, total_bytes};
pub use key_count::{Census, Fences, KeyChange, Part};
pub use lookups::{Lookups, Neighbours};
pub use observe::observe_writes;
pub(crate) use off_thread::{joined, off_thread, spawn_off_thread};
pub use scope::Scope;
pub use snapshot::Snapshot;
pub use transfer::{CHUNK_BYTES, Export, Import};
pub(crate) use verify::take_suspicion;
pub(crate) use yield_cpu::{ahead_if, yield_cpu};

/// Handle to the open store; clones share it.
#[derive(Clone)]
pub struct Storage {
    shared: Arc<Shared>,
    scope: Scope,
}

struct Shared {
    latest: Arc<Latest>,
    engine: Engine,
    /// Installing a snapshot replaces the generation; readers of the old one keep it alive.
    current: ArcSwap<Generation>,
    /// Number of the newest generation, including unfinished ones.
    newest: AtomicU64,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    Engine(String),
    #[error("{table}: a row does not decode: {what}")]
    Corrupt { table: &'static str, what: String },
    #[error("{path}: {what}")]
    Files { path: PathBuf, what: String },
    /// The received data is not the snapshot that was announced; the store is unchanged.
    #[error("snapshot refused: {0}")]
    Import(&'static str),
    /// See [`Snapshot::while_wanted`].
    #[error("nobody waits for this read any more")]
    Unwanted,
}

/// Where the store keeps its files.
pub enum Place<'a> {
    Directory(&'a Path),
    /// For tests and simulation: RocksDB's in-memory environment.
    Memory,
}

/// How far the state has got.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Position {
    pub applied: Option<LogId>,
    /// The newest Raft membership, with the entry it came from.
    pub membership: Option<(LogId, Bytes)>,
}

/// Bytes of rows before compression, and how many of them can still be seen (an estimate).
/// `sizes.rs` says what is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    pub on_disk: u64,
    pub in_use: u64,
}

/// When a version of a key was written, and its row in [`Table::Versions`].
pub type Found = (Revision, Bytes);

/// Whether rows that are read stay in the cache for later reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caching {
    Fill,
    /// For large reads that would push out what requests need.
    Spare,
}

/// A source of rows: a [`Snapshot`], or a [`Batch`] with all its changes.
pub trait Rows {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Error>;

    /// For reading many rows of a table by their keys; costs least in the order of the keys.
    fn lookups(&self, table: Table, caching: Caching) -> Lookups<'_>;

    /// The newest version of a user key at or before a revision, tombstones included. `key` is
    /// [`tables::escaped`], and `at` no later than the newest revision of these rows.
    fn newest_version(&self, key: &[u8], at: Revision) -> Result<Option<Found>, Error>;

    /// Rows in the order of their keys, up to an end; the cursor is on no row before the first
    /// [`Cursor::seek`].
    fn cursor_to(&self, table: Table, end: End<'_>) -> Cursor<'_>;

    /// The same for all rows of a table.
    fn cursor(&self, table: Table) -> Cursor<'_> {
        self.cursor_to(table, End::OfTable)
    }

    /// What is known of the number of user keys; `None` where rows may have changes that it lacks.
    fn census(&self) -> Option<&Census>;
}

impl Storage {
    /// Opens the store in the newest format, or creates an empty one if there is none.
    ///
    /// # Errors
    /// [`Error::Files`] if the directory is not as this module left it, or has a newer format.
    pub fn open(place: Place<'_>) -> Result<Storage, Error> {
        Storage::open_as(place, Format::NEWEST)
    }

    /// The same in this format. Converting to a later one takes no time to speak of; going back
    /// copies the store, which needs as much space again.
    pub fn open_as(place: Place<'_>, format: Format) -> Result<Storage, Error> {
        Storage::open_observed(place, format, &mut |_| ())
    }

    /// `step` is called after each step of a conversion, since a crash could follow it.
    fn open_observed(
        place: Place<'_>,
        format: Format,
        step: &mut dyn FnMut(&'static str),
    ) -> Result<Storage, Error> {
        let engine = Engine::new(place, format)?;
        let generation = engine.open_current(step)?;
        Storage::of(engine, generation, step)
    }

    /// Opens the store of a directory that lacks files, such as one that was copied while a process
    /// had it open: as it was at the last moment for which all files are there.
    ///
    /// `is_early_enough` is asked whether everything after an entry is available elsewhere.
    ///
    /// # Errors
    /// [`Error::Files`] if there is no such moment, or the answer is no; nothing has been changed
    /// then.
    pub fn open_earlier(
        directory: &Path,
        format: Format,
        is_early_enough: impl FnOnce(LogId) -> bool,
    ) -> Result<Storage, Error> {
        let engine = Engine::new(Place::Directory(directory), format)?;
        let generation = engine.open_earlier(is_early_enough)?;
        Storage::of(engine, generation, &mut |_| ())
    }

    /// Replaces the generation by a copy if it is of a later format than the engine's.
    fn of(
        engine: Engine,
        generation: Generation,
        step: &mut dyn FnMut(&'static str),
    ) -> Result<Storage, Error> {
        let is_later = generation.families.format() != engine.format;
        let newest = AtomicU64::new(generation.number());
        let current = ArcSwap::from_pointee(generation);
        let shared = Arc::new(Shared { latest: Arc::default(), engine, current, newest });
        let storage = Storage { shared, scope: Scope::Everything };
        if is_later {
            let snapshot = storage.snapshot();
            storage.copy_of(&snapshot)?.finish_observed(&snapshot.position()?, step)?;
        }
        Ok(storage)
    }

    /// The same store, limited to this part of the replicated state: it takes nothing else from
    /// snapshots. Must be called before anything is stored.
    pub fn limited_to(self, scope: Scope) -> Storage {
        Storage { scope, ..self }
    }

    pub fn scope(&self) -> Scope {
        self.scope
    }

    pub fn snapshot(&self) -> Snapshot {
        let Shared { latest, current, .. } = &*self.shared;
        let moment = latest.get_or(|| Moment::of(current.load_full()));
        Snapshot::of(moment, self.scope, Arc::downgrade(latest))
    }

    /// Returns when everything applied before the call is on disk.
    pub fn flush(&self) -> Result<(), Error> {
        self.shared.current.load_full().flush()
    }

    /// The newest entry known to be on disk with everything before it.
    pub fn durable(&self) -> Option<LogId> {
        self.shared.current.load().durable()
    }

    pub fn sizes(&self) -> Sizes {
        self.shared.current.load().sizes()
    }

    /// Snapshots of the store that are open now.
    pub fn open_snapshots(&self) -> u64 {
        Arc::weak_count(&self.shared.latest) as u64
    }

    /// Rewrites all files to give back the space of removed rows. The larger the store, the longer
    /// this takes, and it needs [`Unit::compaction_bytes`] of free space; it blocks nothing.
    ///
    /// Returns false if it stopped early, because long reads keep the space that it needs.
    pub fn reclaim(&self) -> Result<bool, Error> {
        self.shared.current.load_full().reclaim()
    }

    /// Whether RocksDB may rewrite files when it wants to, which takes space before it frees any.
    pub fn let_compact(&self, allowed: bool) -> Result<(), Error> {
        self.shared.current.load_full().let_compact(allowed)
    }

    /// Rows in files and in memory, including removed ones and the markers that remove them.
    pub fn rows(&self) -> u64 {
        self.shared.current.load().rows()
    }

    /// Bytes that the files take on the disk.
    pub fn file_bytes(&self) -> u64 {
        self.shared.current.load().file_bytes()
    }

    /// Starts to receive a snapshot from another member. Readers and writers continue with the
    /// current state until [`Import::finish`].
    pub fn begin_import(&self) -> Result<Import, Error> {
        let number = self.shared.newest.fetch_add(1, Ordering::Relaxed) + 1;
        Ok(Import::new(self.clone(), self.shared.engine.create(number)?))
    }

    /// An import that has received all of a snapshot, of this store or another one.
    pub fn copy_of(&self, snapshot: &Snapshot) -> Result<Import, Error> {
        let mut import = self.begin_import()?;
        snapshot.export().try_for_each(|chunk| import.chunk(chunk?))?;
        Ok(import)
    }

    /// Replaces the current generation by a complete and flushed one, on disk first.
    fn switch(
        &self,
        next: Arc<Generation>,
        step: &mut dyn FnMut(&'static str),
    ) -> Result<(), Error> {
        self.shared.engine.make_current(&next, step)?;
        let old = self.shared.current.swap(next);
        old.retire();
        self.shared.latest.outdate();
        step("swapped");
        Ok(())
    }
}

impl fmt::Debug for Storage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Storage").field("generation", &self.shared.current.load().number()).finish()
    }
}
