//! Opening and creating the generations of a store.

use std::{
    fs,
    path::{Path, PathBuf},
};

use rocksdb::{DB, Env, Options};

use super::{
    Error, Format, Place,
    column_families::Families,
    directory::Directory,
    generation::Generation,
    tables::{FORMAT, MetaKey, Table},
    tuning::Tuning,
    verify,
};
use base::types::LogId;

/// Opens and creates the generations at one location.
pub(super) struct Engine {
    place: Where,
    /// The format of newly created generations.
    pub(super) format: Format,
    tuning: Tuning,
}

enum Where {
    Directory(Directory),
    Memory,
}

impl Engine {
    pub(super) fn new(place: Place<'_>, format: Format) -> Result<Engine, Error> {
        let (place, dir) = match place {
            Place::Directory(path) => (Where::Directory(Directory::open(path)?), Some(path)),
            Place::Memory => (Where::Memory, None),
        };
        Ok(Engine { place, format, tuning: Tuning::new(dir) })
    }

    /// Opens the current generation, upgrading it if it is older than this engine's format. Calls
    /// `step` at each crash point of the upgrade.
    pub(super) fn open_current(
        &self,
        step: &mut dyn FnMut(&'static str),
    ) -> Result<Generation, Error> {
        let Where::Directory(directory) = &self.place else { return self.create(1) };
        if let Some((number, noted)) = directory.current()? {
            directory.remove_others(number)?;
            let generation = self.open(&self.options()?, directory.generation(number), number)?;
            return self.convert(generation, noted, step);
        }
        self.check_never_used(directory)?;
        directory.remove_others(0)?;
        let first = self.create(1)?;
        first.flush()?;
        self.make_current(&first, &mut |_| ())?;
        Ok(first)
    }

    /// Opens the current generation at the latest state for which all files exist, provided that
    /// `can_replay` accepts its last applied entry. Otherwise changes nothing.
    pub(super) fn open_earlier(
        &self,
        is_early_enough: impl FnOnce(LogId) -> bool,
    ) -> Result<Generation, Error> {
        let step = &mut |_| ();
        let Where::Directory(directory) = &self.place else { return self.open_current(step) };
        let Some((number, noted)) = directory.current()? else { return self.open_current(step) };
        let path = directory.generation(number);
        let best_efforts = "best_efforts_recovery=true";
        let options = self.options()?.get_options_from_string(best_efforts);
        let options = options.map_err(engine_error)?;
        // Check read-only first: opening for writing deletes the files newer than that state.
        let seen = self.look(&options, path.clone(), number)?;
        seen.check_format()?;
        if !seen.read_applied()?.is_some_and(is_early_enough) {
            let what = "files are missing, and the log starts after the last complete state".into();
            return Err(Error::Files { path, what });
        }
        drop(seen);
        directory.remove_others(number)?;
        self.convert(self.open(&options, path, number)?, noted, step)
    }

    /// Upgrades a generation to this engine's format. `saved` is the format recorded in `CURRENT`.
    fn convert(
        &self,
        mut generation: Generation,
        noted: Format,
        step: &mut dyn FnMut(&'static str),
    ) -> Result<Generation, Error> {
        let found = generation.families.format();
        let format = if found == Format::Two { found } else { self.format };
        // Update `CURRENT` first, so that older releases can no longer open the store.
        if let Where::Directory(directory) = &self.place
            && noted != format
        {
            directory.make_current((generation.number(), format), step)?;
        }
        if found != format {
            generation.add_family(&self.tuning.revisions())?;
            step("family added");
        }
        generation.ready()
    }

    /// Checks that a directory without `CURRENT` holds at most the remains of an interrupted first
    /// start.
    fn check_never_used(&self, directory: &Directory) -> Result<(), Error> {
        for number in directory.generations()? {
            let path = directory.generation(number);
            let lost = Error::Files {
                path: path.clone(),
                what: "holds state, but the file CURRENT that should name it is missing".into(),
            };
            if number != 1 {
                return Err(lost);
            }
            let first_start = match self.open(&self.options()?, path, number) {
                Ok(generation) => generation.read_applied()?.is_none(),
                // Interrupted before RocksDB had created its files.
                Err(_) => true,
            };
            if !first_start {
                return Err(lost);
            }
        }
        Ok(())
    }

    /// Creates an empty generation without making it current.
    pub(super) fn create(&self, number: u64) -> Result<Generation, Error> {
        let path = match &self.place {
            Where::Directory(directory) => {
                let path = directory.generation(number);
                fs::create_dir_all(&path).map_err(|error| files_error(&path, &error))?;
                Some(path)
            }
            Where::Memory => None,
        };
        let mut options = self.options()?;
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_error_if_exists(true);
        let place = path.as_deref().unwrap_or(Path::new("/state"));
        let families = Families::of_empty(self.format);
        let db = DB::open_cf_descriptors(&options, place, self.tuning.of(&families, self.format));
        let db = db.map_err(|error| files_error(place, &error))?;
        let generation = Generation::of(db, families, path, number).ready()?;
        let (key, format) = (Table::Meta.key(&MetaKey::Format.key()), FORMAT.to_be_bytes());
        generation.write([(key.as_slice(), Some(format.as_slice()))].into_iter())?;
        Ok(generation)
    }

    fn open(&self, options: &Options, path: PathBuf, number: u64) -> Result<Generation, Error> {
        let families = Families::list(options, &path)?;
        let db = DB::open_cf_descriptors(options, &path, self.tuning.of(&families, self.format));
        let db = db.map_err(|error| files_error(&path, &error))?;
        let generation = Generation::of(db, families, Some(path), number);
        generation.check_format()?;
        Ok(generation)
    }

    /// Opens a generation without modifying any file.
    fn look(&self, options: &Options, path: PathBuf, number: u64) -> Result<Generation, Error> {
        let families = Families::list(options, &path)?;
        let tuned = self.tuning.of(&families, self.format);
        let db = DB::open_cf_descriptors_read_only(options, &path, tuned, false);
        let db = db.map_err(|error| files_error(&path, &error))?;
        Ok(Generation::of(db, families, Some(path), number))
    }

    /// Opens a second, read-only instance of a generation, with its own cache. `None` if in memory.
    pub(super) fn look_anew(&self, number: u64) -> Result<Option<Generation>, Error> {
        let Where::Directory(directory) = &self.place else { return Ok(None) };
        directory.current()?;
        let apart = Engine { place: Where::Memory, format: self.format, tuning: Tuning::new(None) };
        apart.look(&self.options()?, directory.generation(number), number).map(Some)
    }

    pub(super) fn make_current(
        &self,
        generation: &Generation,
        step: &mut dyn FnMut(&'static str),
    ) -> Result<(), Error> {
        let current = (generation.number(), generation.families.format());
        match &self.place {
            Where::Directory(directory) => directory.make_current(current, step),
            Where::Memory => Ok(()),
        }
    }

    fn options(&self) -> Result<Options, Error> {
        let mut options = Tuning::database();
        if matches!(self.place, Where::Memory) {
            options.set_env(&Env::mem_env().map_err(engine_error)?);
        }
        Ok(options)
    }
}

pub(super) fn engine_error(error: rocksdb::Error) -> Error {
    if error.kind() == rocksdb::ErrorKind::Corruption {
        verify::suspect();
    }
    Error::Engine(error.to_string())
}

pub(super) fn files_error(path: &Path, error: &impl ToString) -> Error {
    Error::Files { path: path.into(), what: error.to_string() }
}
