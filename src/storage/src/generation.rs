//! A generation: one open RocksDB instance. Installing a snapshot creates a new generation.

use std::{
    fs,
    path::Path,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use rocksdb::{ColumnFamily, DB, FlushOptions, Options, WriteBatch, WriteOptions, properties};

use super::{
    Error, KeyCountCache, Sizes,
    backlog::{Backlog, BacklogTask},
    column_families::{self, Families},
    engine::{engine_error, unusable_files},
    observe::timed,
    sizes::{BatchSize, DbStats, SizeAccounting},
    tables::{self, FORMAT, MetaKey, Table},
    tuning::{BOTTOMMOST_DELAY_SECS, TOMBSTONE_THRESHOLD},
    version_cache::LatestVersionCache,
};
use orrery_fs::PinnedPath;
use orrery_types::LogId;

/// Maximum per-row overhead in a RocksDB write batch.
const ROW_OVERHEAD_BYTES: usize = 12;

pub(super) struct Generation {
    // Drop order matters: RocksDB must close its files before they are removed.
    pub(super) db: DB,
    files: FileGuard,
    pub(super) families: Families,
    number: u64,
    pub(super) accounting: SizeAccounting,
    pub(super) key_counts: KeyCountCache,
    pub(super) versions: LatestVersionCache,
    pub(super) backlog: Backlog,
    durable: Mutex<Option<LogId>>,
    /// Whether automatic compactions are enabled; `None` until first set.
    auto_compact: Mutex<Option<bool>>,
    /// The memtable size; 0 until first set.
    write_buffer_bytes: AtomicU64,
}

/// Removes a retired generation's files on drop.
struct FileGuard {
    path: Option<PinnedPath>,
    retired: AtomicBool,
}

impl Generation {
    /// `path` is `None` for an in-memory generation.
    pub(super) fn new(
        db: DB,
        families: Families,
        path: Option<PinnedPath>,
        number: u64,
        task: Arc<BacklogTask>,
    ) -> Self {
        Generation {
            db,
            files: FileGuard { path, retired: AtomicBool::new(false) },
            families,
            number,
            accounting: SizeAccounting::default(),
            key_counts: KeyCountCache::default(),
            versions: LatestVersionCache::default(),
            backlog: Backlog::new(task),
            durable: Mutex::new(None),
            auto_compact: Mutex::new(None),
            write_buffer_bytes: AtomicU64::new(0),
        }
    }

    /// Sets the options that require an open database, and initializes the durable position. With
    /// no WAL, everything readable at open came from SST files.
    pub(super) fn init(self) -> Result<Generation, Error> {
        // Flush a memtable once a scan has skipped this many tombstones in it.
        self.set_option("memtable_op_scan_flush_trigger", &TOMBSTONE_THRESHOLD.to_string())?;
        if let Some(name) = self.families.revisions() {
            let delay = [("bottommost_file_compaction_delay", BOTTOMMOST_DELAY_SECS)];
            let result = self.db.set_options_cf(column_families::handle(&self.db, name), &delay);
            result.map_err(engine_error)?;
        }
        let applied = self.read_applied()?;
        *self.durable.lock().unwrap_or_else(PoisonError::into_inner) = applied;
        Ok(self)
    }

    /// Upgrades from format 1 to format 2 in a single durable step.
    pub(super) fn add_family(&mut self, options: &Options) -> Result<(), Error> {
        self.families = Families::for_upgrade(&self.db)?;
        let name = self.families.revisions();
        name.map_or(Ok(()), |name| self.db.create_cf(name, options).map_err(engine_error))
    }

    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// Returns the column family for a full key.
    pub(super) fn family(&self, key: &[u8]) -> &ColumnFamily {
        column_families::handle(&self.db, self.families.range_of(key).family)
    }

    /// Atomically writes rows by full key; a `None` value is a deletion. The WAL is disabled,
    /// because the Raft log is replayed after a crash.
    pub(super) fn write<'a>(
        &self,
        rows: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)> + Clone,
    ) -> Result<(), Error> {
        let row_bytes = |(key, value): (&[u8], Option<&[u8]>)| {
            ROW_OVERHEAD_BYTES + key.len() + value.map_or(0, <[u8]>::len)
        };
        self.write_rows(rows.clone().map(row_bytes).sum(), rows)
    }

    /// Like [`Generation::write`], in one pass. Preallocates `capacity` bytes.
    pub(super) fn write_rows(
        &self,
        capacity: usize,
        rows: impl Iterator<Item = (impl AsRef<[u8]>, Option<impl AsRef<[u8]>>)>,
    ) -> Result<(), Error> {
        let mut size = BatchSize::default();
        let mut batch = WriteBatch::with_capacity_bytes(ROW_OVERHEAD_BYTES + capacity);
        for (key, value) in rows {
            let key = key.as_ref();
            let value = value.as_ref().map(AsRef::as_ref);
            size.add(key, value.map_or(0, |value| key.len() + value.len()));
            match value {
                Some(value) => batch.put_cf(self.family(key), key, value),
                None => batch.delete_cf(self.family(key), key),
            }
        }
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        timed(|| self.db.write_opt(batch, &options)).map_err(engine_error)?;
        self.accounting.record_write(size);
        self.check_background()
    }

    /// Fails if a background flush or compaction has failed. The error would otherwise surface only
    /// once all memtables are full.
    pub(super) fn check_background(&self) -> Result<(), Error> {
        // RocksDB reports the errors of all families on the default family.
        match self.db.property_int_value(properties::BACKGROUND_ERRORS).map_err(engine_error)? {
            None | Some(0) => Ok(()),
            Some(count) => Err(Error::Engine(format!("{count} background jobs have failed"))),
        }
    }

    /// Returns whether a write may wait for background work. RocksDB delays writes before it stops
    /// them, so a small write after `false` waits for about a millisecond at most.
    pub(super) fn may_stall_writes(&self) -> bool {
        let is_set = |property| self.db.property_int_value(property) != Ok(Some(0));
        !self.backlog.is_empty()
            || is_set(properties::ACTUAL_DELAYED_WRITE_RATE)
            || is_set(properties::IS_WRITE_STOPPED)
    }

    pub(super) fn flush(&self) -> Result<(), Error> {
        self.write_backlog()?;
        let applied = self.read_applied()?;
        let mut options = FlushOptions::default();
        options.set_wait(true);
        let all: Vec<&ColumnFamily> = self.families.all(&self.db).collect();
        self.db.flush_cfs_opt(&all, &options).map_err(engine_error)?;
        let mut durable = self.durable.lock().unwrap_or_else(PoisonError::into_inner);
        let index = |id: &Option<LogId>| id.map(|id| id.index);
        if index(&applied) > index(&durable) {
            *durable = applied;
        }
        Ok(())
    }

    pub(super) fn durable(&self) -> Option<LogId> {
        *self.durable.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn sizes(&self) -> Sizes {
        self.accounting.sizes(self.stats())
    }

    pub(super) fn row_count(&self) -> u64 {
        self.accounting.rows(self.stats())
    }

    pub(super) fn file_bytes(&self) -> u64 {
        self.stats().sum(properties::TOTAL_SST_FILES_SIZE)
    }

    pub(super) fn stats(&self) -> DbStats<'_> {
        DbStats { db: &self.db, families: &self.families }
    }

    /// Returns the directory, or `None` for an in-memory generation.
    pub(super) fn path(&self) -> Option<&Path> {
        self.files.path.as_deref()
    }

    pub(super) fn set_auto_compaction(&self, enabled: bool) -> Result<(), Error> {
        let mut auto_compact = self.auto_compact.lock().unwrap_or_else(PoisonError::into_inner);
        // Setting an option writes an OPTIONS file, so skip it if nothing changes.
        if *auto_compact == Some(enabled) {
            return Ok(());
        }
        let result =
            self.set_option("disable_auto_compactions", if enabled { "false" } else { "true" });
        *auto_compact = result.is_ok().then_some(enabled);
        result
    }

    /// Sets the memtable size, unless it is already in effect.
    pub(super) fn resize_write_buffer(&self, bytes: u64) -> Result<(), Error> {
        if self.write_buffer_bytes.load(Ordering::Relaxed) != bytes {
            self.set_option("write_buffer_size", &bytes.to_string())?;
            self.write_buffer_bytes.store(bytes, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Sets an option of all column families, which writes an OPTIONS file.
    pub(super) fn set_option(&self, option: &str, value: &str) -> Result<(), Error> {
        let set = |family| self.db.set_options_cf(family, &[(option, value)]);
        self.families.all(&self.db).try_for_each(set).map_err(engine_error)
    }

    /// Marks the generation as obsolete. Its files are removed when the last reader drops it.
    pub(super) fn retire(&self) {
        self.files.retired.store(true, Ordering::Relaxed);
    }

    pub(super) fn read_applied(&self) -> Result<Option<LogId>, Error> {
        let key = Table::Meta.key(&MetaKey::Applied.key());
        let Some(row) = self.db.get(key).map_err(engine_error)? else { return Ok(None) };
        let (id, _) = tables::decode_log_id(&row).ok_or_else(|| Table::Meta.corrupt("log id"))?;
        Ok(Some(id))
    }

    /// Writes the row that holds the row format.
    pub(super) fn write_format(&self) -> Result<(), Error> {
        let key = Table::Meta.key(&MetaKey::Format.key());
        let format = FORMAT.to_be_bytes();
        self.write([(key.as_slice(), Some(format.as_slice()))].into_iter())
    }

    /// Fails if this release does not support the row format.
    pub(super) fn check_format(&self) -> Result<(), Error> {
        let path = self.files.path.as_deref().unwrap_or(Path::new(""));
        let row = self.db.get(Table::Meta.key(&MetaKey::Format.key())).map_err(engine_error)?;
        let number = row.as_deref().and_then(|row| row.try_into().ok()).map(u64::from_be_bytes);
        match number {
            Some(FORMAT) => Ok(()),
            Some(other) => Err(unusable_files(
                path,
                format!("has format {other}; this release supports format {FORMAT}"),
            )),
            None => Err(unusable_files(path, "has no format version")),
        }
    }
}

impl Drop for Generation {
    fn drop(&mut self) {
        if !self.files.retired.load(Ordering::Relaxed) {
            // After a failure, the next start replays these batches from the Raft log.
            let _ = self.write_backlog();
        }
    }
}

impl Drop for FileGuard {
    fn drop(&mut self) {
        if let Some(path) = &self.path
            && self.retired.load(Ordering::Relaxed)
        {
            // Files that cannot be removed now are removed at the next start.
            let _ = fs::remove_dir_all(path);
        }
    }
}
