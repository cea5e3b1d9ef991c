//! What a member notes in its directory while it runs: which formats may be there, before the first
//! entry in one of them, and its URLs.

use std::{
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use super::{Error, OF_WITNESS, Owner, WITH_KEYS, read, write};
use crate::types::Format;

/// The way to note it. All writes to the identity file go through here, so that none undoes what
/// another has written. Clones share it.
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

    /// Notes, durably, that what this format adds may be in the directory: older programs refuse to
    /// open it from then on.
    pub fn note(&self, format: Format) -> Result<(), Error> {
        self.change(|notes| notes.format = notes.format.max(format))
    }

    /// Whether the flags have moved the member: their URLs differ from those last noted. If none
    /// were, these are noted, and have not moved it: they may be older than the membership list.
    ///
    /// # Errors
    /// The directory can't be written.
    pub fn has_moved(&self, advertised: &[String]) -> Result<bool, Error> {
        if advertised.is_empty() {
            return Ok(false);
        }
        if self.lock().advertised.is_empty() {
            self.note_advertised(advertised)?;
        }
        Ok(self.lock().advertised != advertised)
    }

    /// Durably notes that the membership list is newer than these URLs of the flags.
    pub fn note_advertised(&self, advertised: &[String]) -> Result<(), Error> {
        self.change(|notes| notes.advertised = advertised.to_vec())
    }

    /// Replaces the identity file, but for the notes, which are not the owner's to change.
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

    /// A panic elsewhere is no reason to panic here: what is noted is set last.
    fn lock(&self) -> MutexGuard<'_, Notes> {
        self.notes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
