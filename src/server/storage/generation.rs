//! One open RocksDB. Installing a snapshot creates a new one.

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

/// Bytes that RocksDB adds to a row in a batch, at most.
const ROW_OVERHEAD_BYTES: usize = 12;

pub(super) struct Generation {
    // Fields are dropped in this order: the files may be removed only after RocksDB has closed
    // them.
    pub(super) db: DB,
    files: Files,
    pub(super) families: Families,
    number: u64,
    account: Account,
    pub(super) census: Census,
    pub(super) newest: Newest,
    durable: Mutex<Option<LogId>>,
    /// Whether automatic compactions are on; `None` until [`Generation::let_compact`] has set it.
    compacts: Mutex<Option<bool>>,
}

/// Removes the files of a retired generation once it is no longer read.
struct Files {
    path: Option<PathBuf>,
    retired: AtomicBool,
}

impl Generation {
    /// `path` is `None` for one in memory.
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

    /// Sets what can be set only on an open RocksDB, and notes what is durable: there is no
    /// write-ahead log, so everything that can be read now has come from files.
    pub(super) fn ready(self) -> Result<Generation, Error> {
        // A memtable is written to a file once a reader has found this many removed rows in it.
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

    /// Makes one of format 1 one of format 2, in a single durable step.
    pub(super) fn add_family(&mut self, options: &Options) -> Result<(), Error> {
        self.families = Families::after(&self.db)?;
        let second = self.families.second();
        second.map_or(Ok(()), |name| self.db.create_cf(name, options).map_err(engine_error))
    }

    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// The family that has the row with this stored key.
    pub(super) fn family(&self, key: &[u8]) -> &ColumnFamily {
        column_families::named(&self.db, self.families.stretch(key).family)
    }

    /// Puts rows by their stored keys, and removes those without a value: all or none. There is no
    /// log of its own: the Raft log holds what a crash loses here.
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

    /// A flush or compaction that failed in the background would otherwise show only once all
    /// buffers are full.
    pub(super) fn check_background(&self) -> Result<(), Error> {
        // RocksDB counts those of all families at the default one.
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

    /// The directory; `None` for a generation in memory.
    pub(super) fn path(&self) -> Option<&std::path::Path> {
        self.files.path.as_deref()
    }

    pub(super) fn let_compact(&self, allowed: bool) -> Result<(), Error> {
        let mut compacts = self.compacts.lock().unwrap_or_else(PoisonError::into_inner);
        // Setting an option writes a file, so it is done only for a change.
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

    /// This generation is not opened again: its files are removed with its last reader.
    pub(super) fn retire(&self) {
        self.files.retired.store(true, Ordering::Relaxed);
    }

    pub(super) fn read_applied(&self) -> Result<Option<LogId>, Error> {
        let key = Table::Meta.key(&MetaKey::Applied.key());
        let Some(row) = self.db.get(key).map_err(engine_error)? else { return Ok(None) };
        let (id, _) = tables::decode_log_id(&row).ok_or_else(|| Table::Meta.corrupt("log id"))?;
        Ok(Some(id))
    }

    /// Refuses rows of a format that this program does not know.
    pub(super) fn check_format(&self) -> Result<(), Error> {
        let path = self.files.path.as_deref().unwrap_or(Path::new("")).to_owned();
        let row = self.db.get(Table::Meta.key(&MetaKey::Format.key())).map_err(engine_error)?;
        let number = row.as_deref().and_then(|row| row.try_into().ok()).map(u64::from_be_bytes);
        match number {
            Some(FORMAT) => Ok(()),
            Some(other) => Err(Error::Files {
                path,
                what: format!("is of format {other}; this program reads format {FORMAT}"),
            }),
            None => Err(Error::Files { path, what: "does not say which format it is of".into() }),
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
