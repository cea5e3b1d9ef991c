//! A member's data keys: stored in `keys.json`, each wrapped by a master key from a file or a KMS.
//!
//! # Invariants
//!
//! 1. A key is durable, and has been unwrapped once, before any file gets it.
//! 2. A key is deleted only after a scan has found no file with it.
//! 3. A key is wrapped again only while its old master key is still available. A wrong key file
//!    therefore never replaces the right one.

mod check;
mod file;
mod former;
mod key_file;
mod kms;
mod master;

#[cfg(test)]
mod tests;

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use tokio::sync::Mutex;
use tracing::info;

pub use check::KeyCheck;
pub use file::{KeyList, StoredKey};
pub use former::FormerData;
pub use master::{CurrentKey, MasterKey, MasterKeys, Source};

use orrery_concurrency::watch;
use orrery_data_dir::{KEYS_FILE, state_dir};
use orrery_encryption::{DataKey, KeyId, Keyring, disable_core_dumps};
use orrery_proto::mark::now_ms;
use orrery_storage::off_thread;

/// Why keys are unavailable. None of these means that data is corrupt.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("--encryption-key-file {}: {reason}", path.display())]
    KeyFile { path: PathBuf, reason: String },
    #[error("--encryption-kms {url}: {reason}")]
    Kms { url: String, reason: String },
    /// No KMS plugin can unwrap a key. Holds the error of each.
    #[error("{}", .0.join("; "))]
    Plugins(Vec<String>),
    #[error("the data is encrypted with master key {0}; set {flag}", flag = .0.source.flag())]
    NoSource(MasterKey),
    #[error("{}: {reason}", path.display())]
    KeyList { path: PathBuf, reason: String },
    #[error("the data is encrypted with data key {id}, which is not in {}; restore that file, or replace the member", path.display())]
    LostKey { path: PathBuf, id: KeyId },
    #[error("encryption is off")]
    Disabled,
    #[error("{0}")]
    Storage(#[from] orrery_storage::Error),
}

/// The data keys of one data directory. Cheap to clone.
#[derive(Clone)]
pub struct KeyStore(Arc<Inner>);

struct Inner {
    dir: PathBuf,
    masters: MasterKeys,
    keyring: Keyring,
    /// The content of the file.
    list: watch::Sender<KeyList>,
    /// Held from reading `list` until its successor is saved.
    update: Mutex<()>,
}

impl KeyStore {
    /// Returns whether a member with the `member` directory `dir` needs data keys.
    pub fn is_needed(dir: &Path, masters: &MasterKeys) -> bool {
        masters.wrap_with.is_some()
            || dir.join(KEYS_FILE).exists()
            || orrery_storage::is_marked_encrypted(&state_dir(dir))
    }

    /// Unwraps the keys in the `member` directory `dir`, which the caller has locked. Then turns
    /// encryption on or off for new files, as `masters` says.
    ///
    /// # Errors
    /// Fails, and changes nothing, unless all keys of the store are available.
    pub async fn open(dir: &Path, masters: &MasterKeys) -> Result<KeyStore, Error> {
        disable_core_dumps();
        let (list, keyring) = (file::read(dir)?, Keyring::default());
        for key in &list.keys {
            keyring.insert(masters.unwrap(&key.wrapped, key.id).await?);
        }
        let mut needed = orrery_storage::key_usage(&state_dir(dir))?.into_keys().flatten();
        if let Some(id) = needed.find(|id| !keyring.contains(*id)) {
            return Err(Error::LostKey { path: dir.join(KEYS_FILE), id });
        }
        keyring.set_active(list.active);
        let (active, list) = (list.active, watch::Sender::new(list));
        let (dir, masters, update) = (dir.to_owned(), masters.clone(), Mutex::new(()));
        let store = KeyStore(Arc::new(Inner { dir, masters, keyring, list, update }));
        match (active, store.0.masters.wrap_with) {
            (None, Some(_)) => store.rotate().await.map(drop)?,
            (Some(_), None) => {
                store.update(None, |list| (list.active, list.has_plaintext) = (None, true)).await?
            }
            (Some(_), Some(_)) | (None, None) => {}
        }
        Ok(store)
    }

    /// Returns the unwrapped keys.
    pub fn keyring(&self) -> &Keyring {
        &self.0.keyring
    }

    /// Returns the `member` directory.
    pub fn dir(&self) -> &Path {
        &self.0.dir
    }

    pub fn masters(&self) -> &MasterKeys {
        &self.0.masters
    }

    /// Returns the stored keys, and follows their changes.
    pub fn list(&self) -> watch::Receiver<KeyList> {
        self.0.list.subscribe()
    }

    /// Creates a data key for all new files, and returns its ID. Must not be cancelled.
    ///
    /// # Errors
    /// Fails, and changes nothing, if encryption is off or the key cannot be wrapped or stored.
    pub async fn rotate(&self) -> Result<KeyId, Error> {
        let (key, list) = (DataKey::generate(), self.0.list.borrow());
        let (id, wrapped) = (key.id(), self.0.masters.wrap(&key, &list).await?);
        let master_key = wrapped.master.to_string();
        let add = move |list: &mut KeyList| {
            list.keys.push(StoredKey { id, created_unix_ms: now_ms(), wrapped });
            list.active = Some(id);
        };
        self.update(Some(key), add).await?;
        info!(data_key = %id, master_key, "created a data key");
        Ok(id)
    }

    /// Deletes keys that no file has. The file is deleted with its last key.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub async fn remove(&self, unused: &[KeyId]) -> Result<(), Error> {
        self.update(None, |list| list.keys.retain(|key| !unused.contains(&key.id))).await?;
        unused.iter().for_each(|id| self.0.keyring.remove(*id));
        Ok(())
    }

    /// Records that all files are encrypted.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub async fn mark_encrypted(&self) -> Result<(), Error> {
        self.update(None, |list| list.has_plaintext = false).await
    }

    /// Stores a change, and then applies it to the keyring, to which it adds `key`.
    async fn update(
        &self,
        key: Option<DataKey>,
        change: impl FnOnce(&mut KeyList),
    ) -> Result<(), Error> {
        let _guard = self.0.update.lock().await;
        let mut list = KeyList::clone(&self.0.list.borrow());
        change(&mut list);
        if list == *self.0.list.borrow() {
            return Ok(());
        }
        let dir = self.0.dir.clone();
        let saved = off_thread(move || file::write(&dir, &list).map(|()| list)).await;
        let list = saved.map_err(|error: io::Error| file::error(&self.0.dir, &error))?;
        if let Some(key) = key {
            self.0.keyring.insert(key);
        }
        self.0.keyring.set_active(list.active);
        self.0.list.send_replace(list);
        Ok(())
    }
}
