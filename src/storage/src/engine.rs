//! Opening and creating the generations of a store.

use std::{fmt::Display, fs, path::Path, sync::Arc};

use rocksdb::{DB, Env, InfoLogger, LogLevel, Options};
use tracing::warn;

use super::{
    Error, Format, Location, backlog::BacklogTask, column_families::Families, directory::Directory,
    encryption, generation::Generation, tuning::Tuning, verify,
};
use orrery_encryption::Keyring;
use orrery_fs::{PinnedPath, unpin};
use orrery_types::LogId;

/// The path of a database in memory. The `rocksdb` crate creates that directory on the real file
/// system too, so it must be one that always exists.
pub(super) const MEMORY_DIR: &str = "/proc";

/// Opens and creates the generations at one location.
pub(super) struct Engine {
    backend: Backend,
    /// Empty unless files may be encrypted.
    pub(super) keys: Keyring,
    pub(super) tuning: Tuning,
    pub(super) backlog_task: Arc<BacklogTask>,
}

enum Backend {
    Directory(Directory),
    Memory,
}

impl Engine {
    pub(super) fn new(location: Location<'_>) -> Result<Engine, Error> {
        let (dir, keys) = match location {
            Location::Directory(path) => (Some(path), Keyring::default()),
            Location::WithKeys(path, keys) => (Some(path), keys.clone()),
            Location::Memory => (None, Keyring::default()),
        };
        let backend = match dir {
            Some(path) => Backend::Directory(Directory::open(path, &keys)?),
            None => Backend::Memory,
        };
        Ok(Engine { backend, keys, tuning: Tuning::new(dir), backlog_task: Arc::default() })
    }

    pub(super) fn mark_decrypted(&self) -> Result<(), Error> {
        match &self.backend {
            Backend::Directory(dir) => dir.set_encrypted(false),
            Backend::Memory => Ok(()),
        }
    }

    /// Opens the current generation, upgrading it if it has an older format. Calls
    /// `step` at each crash point of the upgrade.
    pub(super) fn open_current(
        &self,
        step: &mut dyn FnMut(&'static str),
    ) -> Result<Generation, Error> {
        let Backend::Directory(dir) = &self.backend else { return self.create(1) };
        if let Some((number, saved)) = dir.current()? {
            dir.remove_stale(number)?;
            let generation = self.open(&self.options()?, dir.generation(number), number)?;
            return self.upgrade(generation, saved, step);
        }
        self.check_never_used(dir)?;
        dir.remove_stale(0)?;
        let first = self.create(1)?;
        first.flush()?;
        self.set_current(&first, &mut |_| ())?;
        Ok(first)
    }

    /// Opens the current generation at the latest state for which all files exist, provided that
    /// `can_replay` accepts its last applied entry. Otherwise changes nothing.
    pub(super) fn open_partial(
        &self,
        can_replay: impl FnOnce(LogId) -> bool,
    ) -> Result<Generation, Error> {
        let step = &mut |_| ();
        let Backend::Directory(dir) = &self.backend else { return self.open_current(step) };
        let Some((number, saved)) = dir.current()? else { return self.open_current(step) };
        let path = dir.generation(number);
        let best_efforts = "best_efforts_recovery=true";
        let options = Tuning::db_options().get_options_from_string(best_efforts);
        let options = self.with_environment(options.map_err(engine_error)?)?;
        // Check read-only first: opening for writing deletes the files newer than that state.
        let probe = self.open_read_only(&options, path.clone(), number)?;
        probe.check_format()?;
        if !probe.read_applied()?.is_some_and(can_replay) {
            let reason = "files are missing, and the log starts after the last complete state";
            return Err(unusable_files(&path, reason));
        }
        drop(probe);
        dir.remove_stale(number)?;
        self.upgrade(self.open(&options, path, number)?, saved, step)
    }

    /// Upgrades a generation to the newest format. `saved` is the format recorded in `CURRENT`.
    fn upgrade(
        &self,
        mut generation: Generation,
        saved: Format,
        step: &mut dyn FnMut(&'static str),
    ) -> Result<Generation, Error> {
        // Update `CURRENT` first, so that older releases can no longer open the store.
        if let Backend::Directory(dir) = &self.backend
            && saved != Format::NEWEST
        {
            dir.set_current((generation.number(), Format::NEWEST), step)?;
        }
        if generation.families.format() == Format::One {
            generation.add_family(&self.tuning.revisions_cf())?;
            step("family added");
        }
        generation.init()
    }

    /// Checks that a directory without `CURRENT` holds at most the remains of an interrupted first
    /// start.
    fn check_never_used(&self, dir: &Directory) -> Result<(), Error> {
        for number in dir.generations()? {
            let path = dir.generation(number);
            let reason = "holds state, but the file CURRENT that should name it is missing";
            let err = corrupt_files(&path, reason);
            if number != 1 {
                return Err(err);
            }
            let first_start = match self.open(&self.options()?, path, number) {
                Ok(generation) => generation.read_applied()?.is_none(),
                // Interrupted before RocksDB had created its files.
                Err(_) => true,
            };
            if !first_start {
                return Err(err);
            }
        }
        Ok(())
    }

    /// Creates an empty generation without making it current.
    pub(super) fn create(&self, number: u64) -> Result<Generation, Error> {
        self.create_with(number, Families::for_new())
    }

    pub(super) fn create_with(&self, number: u64, families: Families) -> Result<Generation, Error> {
        let path = match &self.backend {
            Backend::Directory(dir) => {
                let path = dir.generation(number);
                // Without its parents, which an interrupted restore may have just removed.
                if !path.is_dir() {
                    fs::create_dir(&path).map_err(|error| files_error(&path, &error))?;
                }
                Some(path)
            }
            Backend::Memory => None,
        };
        let mut options = self.options()?;
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_error_if_exists(true);
        let dir = path.as_deref().unwrap_or(Path::new(MEMORY_DIR));
        let db = DB::open_cf_descriptors(&options, dir, self.tuning.descriptors(&families));
        let db = db.map_err(|error| open_error(dir, &error))?;
        let generation =
            Generation::new(db, families, path, number, self.backlog_task.clone()).init()?;
        generation.write_format()?;
        Ok(generation)
    }

    fn open(&self, options: &Options, path: PinnedPath, number: u64) -> Result<Generation, Error> {
        let families = Families::list(options, &path)?;
        let cfs = self.tuning.descriptors(&families);
        let db = DB::open_cf_descriptors(options, &path, cfs);
        let db = db.map_err(|error| open_error(&path, &error))?;
        let generation =
            Generation::new(db, families, Some(path), number, self.backlog_task.clone());
        generation.check_format()?;
        if !self.keys.is_empty() {
            generation.path().map_or(Ok(()), encryption::remove_info_logs)?;
        }
        Ok(generation)
    }

    /// Opens a generation without modifying any file.
    fn open_read_only(
        &self,
        options: &Options,
        path: PinnedPath,
        number: u64,
    ) -> Result<Generation, Error> {
        let families = Families::list(options, &path)?;
        let cfs = self.tuning.descriptors(&families);
        let db = DB::open_cf_descriptors_read_only(options, &path, cfs, false);
        let db = db.map_err(|error| open_error(&path, &error))?;
        Ok(Generation::new(db, families, Some(path), number, self.backlog_task.clone()))
    }

    /// Opens a second, read-only instance of a generation, with its own cache. `None` if in memory.
    pub(super) fn open_uncached(&self, number: u64) -> Result<Option<Generation>, Error> {
        let Backend::Directory(dir) = &self.backend else { return Ok(None) };
        dir.current()?;
        let engine = Engine::new(Location::Memory)?;
        engine.open_read_only(&self.options()?, dir.generation(number), number).map(Some)
    }

    pub(super) fn set_current(
        &self,
        generation: &Generation,
        step: &mut dyn FnMut(&'static str),
    ) -> Result<(), Error> {
        let current = (generation.number(), generation.families.format());
        match &self.backend {
            Backend::Directory(dir) => dir.set_current(current, step),
            Backend::Memory => Ok(()),
        }
    }

    fn options(&self) -> Result<Options, Error> {
        self.with_environment(Tuning::db_options())
    }

    fn with_environment(&self, mut options: Options) -> Result<Options, Error> {
        options.set_info_logger(error_logger());
        if matches!(self.backend, Backend::Memory) {
            options.set_env(&Env::mem_env().map_err(engine_error)?);
        } else if !self.keys.is_empty() {
            encryption::configure(&mut options, &self.keys);
        }
        Ok(options)
    }
}

/// Returns a logger for RocksDB's errors, which replaces its own log file. That file names keys,
/// and RocksDB writes to it during writes and with its mutex held, so a hung disk would block every
/// thread that uses the store.
fn error_logger() -> InfoLogger {
    InfoLogger::new_callback_logger(LogLevel::Error, |level, message| {
        // A new database in memory lists its directory before it has created it.
        let is_expected = message.contains(&format!("reading {MEMORY_DIR} dir NotFound"));
        if matches!(level, LogLevel::Error | LogLevel::Fatal) && !is_expected {
            warn!(error = unpin(message), "RocksDB reported an error");
        }
    })
}

pub(super) fn engine_error(error: rocksdb::Error) -> Error {
    if error.kind() == rocksdb::ErrorKind::Corruption {
        verify::flag_corruption();
    }
    if is_corrupt_or_missing(&error) {
        Error::CorruptFiles(unpin(error.as_ref()))
    } else {
        Error::Engine(unpin(error.as_ref()))
    }
}

/// Converts the failure to open the database at `path`.
pub(super) fn open_error(path: &Path, error: &rocksdb::Error) -> Error {
    if is_corrupt_or_missing(error) {
        corrupt_files(path, error)
    } else {
        unusable_files(path, error)
    }
}

pub(super) fn files_error(path: &Path, error: &std::io::Error) -> Error {
    match error.kind() {
        std::io::ErrorKind::NotFound => corrupt_files(path, error),
        _ => unusable_files(path, error),
    }
}

/// Returns the error for files that are intact, but cannot be used.
pub(super) fn unusable_files(path: &Path, reason: impl Display) -> Error {
    Error::Files { path: unpin(&path.to_string_lossy()).into(), reason: unpin(&reason.to_string()) }
}

pub(super) fn corrupt_files(path: &Path, reason: impl Display) -> Error {
    Error::CorruptFiles(unpin(&format!("{}: {reason}", path.display())))
}

fn is_corrupt_or_missing(error: &rocksdb::Error) -> bool {
    // RocksDB's C API returns a status as `code: subcode: details`, and `kind` omits the subcode.
    const PATH_NOT_FOUND: &str = "IO error: No such file or directory";
    error.kind() == rocksdb::ErrorKind::Corruption || error.as_ref().starts_with(PATH_NOT_FOUND)
}
