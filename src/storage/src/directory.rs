//! The store's directory: one `state-<n>/` per generation, and a `CURRENT` file that names the
//! active one. `CURRENT` is replaced atomically by a rename. Since format 2 the name is followed by
//! ` format <n>`, which makes older releases reject the store. So does ` encrypted`, which follows
//! that while any file may be encrypted.

use std::{
    fs::{self, File, TryLockError},
    io::{self, Write},
    path::Path,
    sync::{Mutex, PoisonError},
};

use super::{
    Error, Format,
    engine::{corrupt_files, files_error, unusable_files},
};
use orrery_encryption::Keyring;
use orrery_fs::{AtomicFile, IfExists, PinnedPath};

const CURRENT: &str = "CURRENT";
const CURRENT_NEXT: &str = "CURRENT.next";
const PREFIX: &str = "state-";
const FORMAT_TAG: &str = " format ";
const ENCRYPTED_TAG: &str = " encrypted";

/// Locked while a process has the store open.
const LOCK: &str = "LOCK";

pub(super) struct Directory {
    path: PinnedPath,
    /// Whether `CURRENT` gets [`ENCRYPTED_TAG`]. The lock serializes the writes of that file.
    is_encrypted: Mutex<bool>,
    _lock: File,
}

/// Returns whether a store may have been created at `path`. Opening it reports why it cannot be
/// read.
pub fn exists(path: &Path) -> bool {
    path.join(CURRENT).try_exists().unwrap_or(true)
}

/// Returns whether the store at `path` may have encrypted files.
pub fn is_marked_encrypted(path: &Path) -> bool {
    fs::read_to_string(path.join(CURRENT))
        .is_ok_and(|text| text.trim_end().ends_with(ENCRYPTED_TAG))
}

impl Directory {
    /// Locks the directory, and marks it as encrypted if there are `keys`.
    pub(super) fn open(path: &Path, keys: &Keyring) -> Result<Directory, Error> {
        fs::create_dir_all(path).map_err(|error| files_error(path, &error))?;
        let pinned = PinnedPath::open(path).map_err(|error| files_error(path, &error))?;
        let lock = File::create(pinned.join(LOCK)).map_err(|error| files_error(path, &error))?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => {
                Error::Files { path: path.into(), reason: "is in use by another process".into() }
            }
            TryLockError::Error(error) => files_error(path, &error),
        })?;
        let is_marked = is_marked_encrypted(&pinned);
        let dir = Directory { path: pinned, is_encrypted: Mutex::new(is_marked), _lock: lock };
        match (is_marked, keys.is_empty()) {
            // RocksDB would report the files as corrupt.
            (true, true) => Err(Error::Files {
                path: path.into(),
                reason: "is encrypted, and no data key is loaded".into(),
            }),
            (false, false) => dir.set_encrypted(true).map(|()| dir),
            (true, false) | (false, true) => Ok(dir),
        }
    }

    /// Durably records whether files may be encrypted.
    pub(super) fn set_encrypted(&self, value: bool) -> Result<(), Error> {
        let mut is_encrypted = self.is_encrypted.lock().unwrap_or_else(PoisonError::into_inner);
        *is_encrypted = value;
        self.current()?.map_or(Ok(()), |current| self.write_current(current, value, &mut |_| ()))
    }

    pub(super) fn generation(&self, number: u64) -> PinnedPath {
        self.path.join(format!("{PREFIX}{number}"))
    }

    /// Returns the current generation and its format, or `None` if there is none yet.
    pub(super) fn current(&self) -> Result<Option<(u64, Format)>, Error> {
        let path = self.path.join(CURRENT);
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                return Err(corrupt_files(&path, error));
            }
            Err(error) => return Err(files_error(&path, &error)),
        };
        let line = text.trim_end().trim_end_matches(ENCRYPTED_TAG);
        let (name, format) = line.split_once(FORMAT_TAG).unwrap_or((line, "1"));
        let number = name.strip_prefix(PREFIX).and_then(|number| number.parse().ok());
        let reason = match (number, format.parse().ok().and_then(Format::from_number)) {
            (Some(number), Some(format)) => return Ok(Some((number, format))),
            (None, _) => {
                return Err(corrupt_files(&path, format!("names no generation: {text:?}")));
            }
            (Some(_), None) => format!(
                "store has format {format}; this release supports formats 1 to {}",
                Format::NEWEST as u64
            ),
        };
        Err(unusable_files(&path, reason))
    }

    /// Returns the numbers of all generations on disk.
    pub(super) fn generations(&self) -> Result<Vec<u64>, Error> {
        let io_err = |error: io::Error| files_error(&self.path, &error);
        let mut numbers = Vec::new();
        for entry in fs::read_dir(&self.path).map_err(io_err)? {
            let name = entry.map_err(io_err)?.file_name();
            let number = name.to_str().and_then(|name| name.strip_prefix(PREFIX));
            numbers.extend(number.and_then(|number| number.parse::<u64>().ok()));
        }
        Ok(numbers)
    }

    /// Removes the generations left by an interrupted import or switch.
    pub(super) fn remove_stale(&self, current: u64) -> Result<(), Error> {
        for number in self.generations()? {
            if number != current {
                let path = self.generation(number);
                fs::remove_dir_all(&path).map_err(|error| files_error(&path, &error))?;
            }
        }
        Ok(())
    }

    /// Durably points `CURRENT` at a generation. Calls `step` at each crash point.
    pub(super) fn set_current(
        &self,
        current: (u64, Format),
        step: &mut dyn FnMut(&'static str),
    ) -> Result<(), Error> {
        let is_encrypted = self.is_encrypted.lock().unwrap_or_else(PoisonError::into_inner);
        self.write_current(current, *is_encrypted, step)
    }

    fn write_current(
        &self,
        (number, format): (u64, Format),
        is_encrypted: bool,
        step: &mut dyn FnMut(&'static str),
    ) -> Result<(), Error> {
        let next = self.path.join(CURRENT_NEXT);
        let mut replace = || -> io::Result<()> {
            // First make the generation's own directory entry durable.
            File::open(&self.path)?.sync_all()?;
            step("generation named");
            let mut temp = AtomicFile::create(&next, 0o600)?;
            let file = &mut temp.file;
            step("next CURRENT created");
            let tag = if is_encrypted { ENCRYPTED_TAG } else { "" };
            writeln!(file, "{PREFIX}{number}{FORMAT_TAG}{}{tag}", format as u64)?;
            temp.commit(&self.path.join(CURRENT), IfExists::Replace, &mut *step)
        };
        replace().map_err(|error| files_error(&self.path, &error))
    }
}
