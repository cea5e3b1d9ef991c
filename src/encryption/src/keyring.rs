//! The unwrapped data keys of a member.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use super::{DataKey, FileCipher, FileKey, KeyId};

/// The total size of files in bytes, by data key. `None` stands for files that are not encrypted.
pub type KeyUsage = BTreeMap<Option<KeyId>, u64>;

/// The keys that files can be read with, and the *active* one, which new files get. Without an
/// active key, new files are not encrypted. Clones share the keys.
#[derive(Clone, Default)]
pub struct Keyring(Arc<Mutex<Keys>>);

#[derive(Default)]
struct Keys {
    all: BTreeMap<KeyId, Arc<DataKey>>,
    active: Option<KeyId>,
}

/// A file names a data key that the keyring lacks. The file may be intact.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("encrypted with data key {0}, which the member does not have")]
pub struct UnknownKey(pub KeyId);

impl Keyring {
    /// Returns a keyring with a new key that is stored nowhere, for temporary files.
    pub fn ephemeral() -> Keyring {
        let (keys, key) = (Keyring::default(), DataKey::generate());
        keys.set_active(Some(keys.insert(key)));
        keys
    }

    /// Adds a key for reading, and returns its ID.
    pub fn insert(&self, key: DataKey) -> KeyId {
        let id = key.id();
        self.lock().all.entry(id).or_insert_with(|| Arc::new(key));
        id
    }

    /// Selects the key of new files. It must have been inserted, and be stored durably.
    pub fn set_active(&self, id: Option<KeyId>) {
        let mut keys = self.lock();
        assert!(id.is_none_or(|id| keys.all.contains_key(&id)), "the active key is unknown");
        keys.active = id;
    }

    /// Forgets a key, unless it is active.
    pub fn remove(&self, id: KeyId) {
        let mut keys = self.lock();
        if keys.active != Some(id) {
            keys.all.remove(&id);
        }
    }

    pub fn active(&self) -> Option<KeyId> {
        self.lock().active
    }

    pub fn contains(&self, id: KeyId) -> bool {
        self.lock().all.contains_key(&id)
    }

    pub fn is_empty(&self) -> bool {
        self.lock().all.is_empty()
    }

    /// Returns the number of clones, by which tests detect a leak.
    pub fn handles(&self) -> usize {
        Arc::strong_count(&self.0)
    }

    /// Returns the keys that are not active and have no open file. No new file can get one of them,
    /// so a later scan finds every file that needs it.
    pub fn idle(&self) -> Vec<KeyId> {
        let keys = self.lock();
        let unused = keys.all.values().filter(|key| Arc::strong_count(key) == 1);
        unused.map(|key| key.id()).filter(|id| Some(*id) != keys.active).collect()
    }

    /// Returns the cipher for a new file, or `None` if it is not to be encrypted.
    pub fn new_cipher(&self) -> Option<FileCipher> {
        let key = {
            let keys = self.lock();
            keys.all[&keys.active?].clone()
        };
        Some(FileCipher::generate(key))
    }

    /// Returns the cipher of an existing file. Nothing new may be encrypted with it.
    ///
    /// # Errors
    /// Fails if the data key is not in the keyring.
    pub fn cipher(&self, key: &FileKey) -> Result<FileCipher, UnknownKey> {
        let data_key = self.lock().all.get(&key.id).cloned().ok_or(UnknownKey(key.id))?;
        Ok(FileCipher::restore(data_key, key))
    }

    /// Ignores poisoning: every change is a single assignment.
    fn lock(&self) -> MutexGuard<'_, Keys> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.lock().all.keys()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_key_is_idle_once_its_files_are_closed() {
        let keys = Keyring::ephemeral();
        let file = keys.new_cipher().unwrap();
        let old = file.key();
        keys.set_active(Some(keys.insert(DataKey::generate())));
        assert_ne!(keys.new_cipher().unwrap().key().id, old.id);
        assert_eq!(keys.idle(), []);
        drop(file);
        assert_eq!(keys.idle(), [old.id]);
        keys.remove(old.id);
        assert_eq!(keys.cipher(&old).err(), Some(UnknownKey(old.id)));
    }
}
