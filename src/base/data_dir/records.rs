//! Runtime updates to the identity file: the advertised URLs, and the required format, which is
//! persisted before the first entry that needs it.

use std::{
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use super::{Error, OF_WITNESS, Owner, WITH_KEYS, read, write};
use crate::types::Format;

/// Serializes all writes to the identity file, so that no update is lost. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Noted {
    path: PathBuf,
    notes: Arc<Mutex<Notes>>,
}

#[derive(Clone, Debug)]
struct Notes {
    format: Format,
    advertised: Vec<String>,
}

impl Noted {
    pub(super) fn new(path: PathBuf, owner: &Owner) -> Noted {
        let (format, advertised) = (Format::from_wire(owner.format), owner.advertised.clone());
        Noted { path, notes: Arc::new(Mutex::new(Notes { format, advertised })) }
    }

    pub fn format(&self) -> Format {
        self.lock().format
    }

    /// Durably raises the required format. Older releases then refuse to open the directory.
    pub fn note(&self, format: Format) -> Result<(), Error> {
        self.change(|notes| notes.format = notes.format.max(format))
    }

    /// Returns true if `advertised` differs from the saved URLs. If none are saved, saves these and
    /// returns false, because the flags may be older than the membership list.
    ///
    /// # Errors
    /// Fails if the identity file cannot be written.
    pub fn has_moved(&self, advertised: &[String]) -> Result<bool, Error> {
        if advertised.is_empty() {
            return Ok(false);
        }
        if self.lock().advertised.is_empty() {
            self.note_advertised(advertised)?;
        }
        Ok(self.lock().advertised != advertised)
    }

    /// Persists the URLs from the flags, recording that the membership list supersedes them.
    pub fn note_advertised(&self, advertised: &[String]) -> Result<(), Error> {
        self.change(|notes| notes.advertised = advertised.to_vec())
    }

    /// Replaces the identity file, preserving the current format and advertised URLs.
    pub(super) fn replace(&self, owner: &Owner) -> Result<(), Error> {
        let notes = self.lock();
        self.write(owner, &notes)
    }

    fn change(&self, change: impl FnOnce(&mut Notes)) -> Result<(), Error> {
        let mut notes = self.lock();
        let mut new = notes.clone();
        change(&mut new);
        let differs = (new.format, &new.advertised) != (notes.format, &notes.advertised);
        if differs && let Some(owner) = read(&self.path)? {
            self.write(&owner, &new)?;
            *notes = new;
        }
        Ok(())
    }

    fn write(&self, owner: &Owner, notes: &Notes) -> Result<(), Error> {
        let format = match owner.witness {
            _ if notes.format > Format::FIRST => notes.format.to_wire(),
            true => OF_WITNESS,
            false => WITH_KEYS,
        };
        let advertised = notes.advertised.clone();
        write(&self.path, &Owner { format, advertised, ..owner.clone() })
            .map_err(|error| Error::Io { path: self.path.clone(), error })
    }

    /// Ignores poisoning: the state is assigned last, so it is always consistent.
    fn lock(&self) -> MutexGuard<'_, Notes> {
        self.notes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
