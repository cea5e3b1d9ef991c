//! Runtime updates to the identity file: the advertised URLs, and the required format, which is
//! persisted before the first entry that needs it.

use std::{
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use super::{Error, MEMBER_FORMAT, Metadata, WITNESS_FORMAT, member_dir, read, write};
use orrery_proto::Format;

/// Serializes all writes to the identity file, so that no update is lost. Cheap to clone.
#[derive(Clone, Debug)]
pub struct IdentityFile {
    path: PathBuf,
    state: Arc<Mutex<State>>,
}

#[derive(Clone, Debug, PartialEq)]
struct State {
    format: Format,
    advertised: Vec<String>,
}

impl IdentityFile {
    pub(super) fn new(path: PathBuf, meta: &Metadata) -> IdentityFile {
        let format = Format::from_wire(meta.format);
        let advertised = meta.advertised.clone();
        IdentityFile { path, state: Arc::new(Mutex::new(State { format, advertised })) }
    }

    pub fn format(&self) -> Format {
        self.lock().format
    }

    /// Durably raises the required format. Older releases then refuse to open the directory.
    pub fn require_format(&self, format: Format) -> Result<(), Error> {
        self.update(|state| state.format = state.format.max(format))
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
            self.save_advertised(advertised)?;
        }
        Ok(self.lock().advertised != advertised)
    }

    /// Persists the URLs from the flags, recording that the membership list supersedes them.
    pub fn save_advertised(&self, advertised: &[String]) -> Result<(), Error> {
        self.update(|state| state.advertised = advertised.to_vec())
    }

    /// Replaces the identity file, preserving the current format and advertised URLs.
    pub(super) fn replace(&self, meta: &Metadata) -> Result<(), Error> {
        let state = self.lock();
        self.write(meta, &state)
    }

    fn update(&self, modify: impl FnOnce(&mut State)) -> Result<(), Error> {
        let mut state = self.lock();
        let mut new = state.clone();
        modify(&mut new);
        let changed = new != *state;
        if changed && let Some(meta) = read(&self.path)? {
            self.write(&meta, &new)?;
            *state = new;
        }
        Ok(())
    }

    fn write(&self, meta: &Metadata, state: &State) -> Result<(), Error> {
        let format = if state.format > Format::FIRST {
            state.format.to_wire()
        } else if meta.witness {
            WITNESS_FORMAT
        } else {
            MEMBER_FORMAT
        };
        let advertised = state.advertised.clone();
        write(&member_dir(&self.path), &Metadata { format, advertised, ..meta.clone() })
            .map_err(|error| Error::Io { path: self.path.clone(), error })
    }

    /// Ignores poisoning: the state is assigned last, so it is always consistent.
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
