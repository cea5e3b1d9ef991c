//! A generation: one open RocksDB instance. Installing a snapshot creates a new generation.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use rocksdb::{ColumnFamily, DB, FlushOptions, Options, WriteBatch, WriteOptions, properties};

use super::{
    Census, Error, Sizes,
    column_families::{self, Families},
    engine::engine_error,
    observe::observed,
    sizes::{Account, Counted, Stored},
    tables::{self, FORMAT, MetaKey, Table},
    tuning::{LAST_LEVEL_REST_SECS, REMOVED_HEAP},
    version_cache::Newest,
};
use base::types::LogId;

/// Maximum per-row overhead in a RocksDB write batch.
const ROW_OVERHEAD_BYTES: usize = 12;

pub(super) struct Generation {
    // Drop order matters: RocksDB must close its files before they are removed.
    pub(super) db: DB,
    files: Files,
    pub(super) families: Families,
    number: u64,
    account: Account,
    pub(super) census: Census,
    pub(super) newest: Newest,
    durable: Mutex<Option<LogId>>,
    /// Whether automatic compactions are enabled; `None` until first set.
    compacts: Mutex<Option<bool>>,
}

/// Removes a retired generation's files on drop.
struct Files {
    path: Option<PathBuf>,
    retired: AtomicBool,
}

impl Generation {
    /// `path` is `None` for an in-memory generation.
    pub(super) fn of(db: DB, families: Families, path: Option<PathBuf>, number: u64) -> Generation {
        Generation {
            db,
            files: Files { path, retired: AtomicBool::new(false) },
            families,
            number,
            account: Account::default(),
            census: Census::default(),
            newest: Newest::default(),
            durable: Mutex::new(None),
            compacts: Mutex::new(None),
        }
    }

    /// Sets the options that require an open database, and initializes the durable position. With
    /// no WAL, everything readable at open came from SST files.
    pub(super) fn ready(self) -> Result<Generation, Error> {
        // Flush a memtable once a scan has skipped this many tombstones in it.
        self.set("memtable_op_scan_flush_trigger", &REMOVED_HEAP.to_string())?;
        if let Some(second) = self.families.second() {
            let delay = [("bottommost_file_compaction_delay", LAST_LEVEL_REST_SECS)];
            let set = self.db.set_options_cf(column_families::named(&self.db, second), &delay);
            set.map_err(engine_error)?;
        }
        let applied = self.read_applied()?;
        *self.durable.lock().unwrap_or_else(PoisonError::into_inner) = applied;
        Ok(self)
    }

    /// Upgrades from format 1 to format 2 in a single durable step.
    pub(super) fn add_family(&mut self, options: &Options) -> Result<(), Error> {
        self.families = Families::after(&self.db)?;
        let second = self.families.second();
        second.map_or(Ok(()), |name| self.db.create_cf(name, options).map_err(engine_error))
    }

    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// Returns the column family for a full key.
    pub(super) fn family(&self, key: &[u8]) -> &ColumnFamily {
        column_families::named(&self.db, self.families.stretch(key).family)
    }

    /// Atomically writes rows by full key; a `None` value is a deletion. The WAL is disabled,
    /// because the Raft log is replayed after a crash.
    pub(super) fn write<'a>(
        &self,
        rows: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)> + Clone,
    ) -> Result<(), Error> {
        let (mut counted, mut bytes) = (Counted::default(), 0);
        for (key, value) in rows.clone() {
            counted.add(key, value.map_or(0, |value| key.len() + value.len()));
            bytes += ROW_OVERHEAD_BYTES + key.len() + value.map_or(0, <[u8]>::len);
        }
        let mut batch = WriteBatch::with_capacity_bytes(ROW_OVERHEAD_BYTES + bytes);
        for (key, value) in rows {
            match value {
                Some(value) => batch.put_cf(self.family(key), key, value),
                None => batch.delete_cf(self.family(key), key),
            }
        }
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        observed(|| self.db.write_opt(batch, &options)).map_err(engine_error)?;
        self.account.wrote(counted);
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

    pub(super) fn flush(&self) -> Result<(), Error> {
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
        self.account.sizes(self.stored())
    }

    pub(super) fn rows(&self) -> u64 {
        self.account.rows(self.stored())
    }

    pub(super) fn file_bytes(&self) -> u64 {
        self.stored().number(properties::TOTAL_SST_FILES_SIZE)
    }

    pub(super) fn stored(&self) -> Stored<'_> {
        Stored { db: &self.db, families: &self.families }
    }

    /// Returns the directory, or `None` for an in-memory generation.
    pub(super) fn path(&self) -> Option<&std::path::Path> {
        self.files.path.as_deref()
    }

    pub(super) fn let_compact(&self, allowed: bool) -> Result<(), Error> {
        let mut compacts = self.compacts.lock().unwrap_or_else(PoisonError::into_inner);
        // Setting an option writes an OPTIONS file, so skip it if nothing changes.
        if compacts.replace(allowed) == Some(allowed) {
            return Ok(());
        }
        let set = self.set("disable_auto_compactions", if allowed { "false" } else { "true" });
        set.inspect_err(|_| *compacts = None)
    }

    fn set(&self, option: &str, value: &str) -> Result<(), Error> {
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

    /// Fails if this release does not support the row format.
    pub(super) fn check_format(&self) -> Result<(), Error> {
        let path = self.files.path.as_deref().unwrap_or(Path::new("")).to_owned();
        let row = self.db.get(Table::Meta.key(&MetaKey::Format.key())).map_err(engine_error)?;
        let number = row.as_deref().and_then(|row| row.try_into().ok()).map(u64::from_be_bytes);
        match number {
            Some(FORMAT) => Ok(()),
            Some(other) => Err(Error::Files {
                path,
                what: format!("has format {other}; this release supports format {FORMAT}"),
            }),
            None => Err(Error::Files { path, what: "has no format version".into() }),
        }
    }
}

impl Drop for Files {
    fn drop(&mut self) {
        if let Some(path) = &self.path
            && self.retired.load(Ordering::Relaxed)
        {
            // Files that cannot be removed now are removed at the next start.
            let _ = fs::remove_dir_all(path);
        }
    }
}
