//! Proves that a member could restart, by reading and unwrapping its stored data keys.

use tracing::{info, warn};

use super::{Error, KeyList, KeyStore, MasterKey, StoredKey, file, master::WrappedKey};
use orrery_storage::off_thread;

/// The result of a successful check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyCheck {
    /// The master key that alone unwraps all data keys, and then the URL of its KMS plugin, if any.
    /// Empty if encryption is off or the key is weak.
    pub sufficient: Vec<String>,
    /// Why the current master key is not known to be secret; empty if it is.
    pub weakness: String,
    /// The current master key, unless encryption is off or the key is weak.
    pub current: Option<MasterKey>,
}

impl KeyStore {
    /// Unwraps all stored keys as a restart would, and wraps them with the current master key
    /// unless they are already. Writes the file again if it was lost or changed.
    ///
    /// # Errors
    /// Fails if the file cannot be repaired, or a master key that is needed is unavailable.
    pub async fn check(&self) -> Result<KeyCheck, Error> {
        let (masters, list) = (&self.0.masters, self.repair().await?);
        match masters.current().await? {
            Some(current) if current.weakness.is_none() => {
                // Anyone may know a data key that a weak master key has wrapped. It is replaced
                // first, because wrapping it again erases that evidence.
                if let Some(active) = list.keys.iter().find(|key| Some(key.id) == list.active)
                    && active.wrapped.master != current.key
                    && masters.has_weak(&active.wrapped.master).await
                {
                    self.rotate().await?;
                }
                for key in &list.keys {
                    self.rewrap(key, &current.key).await?;
                }
                // The master key may have changed during the check.
                let is_sufficient =
                    self.0.list.borrow().keys.iter().all(|key| key.wrapped.master == current.key);
                let names = [current.key.to_string()].into_iter().chain(current.plugin);
                let sufficient = if is_sufficient { names.collect() } else { Vec::new() };
                Ok(KeyCheck { sufficient, weakness: String::new(), current: Some(current.key) })
            }
            current => {
                for key in &list.keys {
                    masters.unwrap(&key.wrapped, key.id).await?;
                }
                let weakness = current.and_then(|key| key.weakness).map(|e| e.to_string());
                Ok(KeyCheck { weakness: weakness.unwrap_or_default(), ..KeyCheck::default() })
            }
        }
    }

    /// Makes the file equal to the list in memory, and returns that.
    async fn repair(&self) -> Result<KeyList, Error> {
        let _guard = self.0.update.lock().await;
        let (dir, list) = (self.0.dir.clone(), KeyList::clone(&self.0.list.borrow()));
        off_thread(move || {
            let stored = file::read(&dir).ok();
            if !list.keys.is_empty() && stored.as_ref() != Some(&list) {
                let is_own = |key: &StoredKey| list.keys.iter().any(|own| own.id == key.id);
                // They may be the only keys of a directory that has replaced this member's.
                if stored.is_some_and(|it| !it.keys.is_empty() && !it.keys.iter().any(is_own)) {
                    return Err(file::error(&dir, &"has none of this member's data keys"));
                }
                file::write(&dir, &list).map_err(|error| file::error(&dir, &error))?;
                warn!("keys.json was missing or changed; wrote it again from memory");
            }
            Ok(list)
        })
        .await
    }

    /// Ensures that `current` alone unwraps `key`.
    async fn rewrap(&self, key: &StoredKey, current: &MasterKey) -> Result<(), Error> {
        let Some(wrapped) = self.rewrapped(key, current).await? else { return Ok(()) };
        let (id, master_key) = (key.id, wrapped.master.to_string());
        let replace = |list: &mut KeyList| {
            if let Some(key) = list.keys.iter_mut().find(|key| key.id == id) {
                key.wrapped = wrapped;
            }
        };
        self.update(None, replace).await?;
        info!(data_key = %id, master_key, "wrapped a data key with a new master key");
        Ok(())
    }

    /// Returns `key` wrapped with `current`, or `None` if that alone unwraps it already.
    pub(super) async fn rewrapped(
        &self,
        key: &StoredKey,
        current: &MasterKey,
    ) -> Result<Option<WrappedKey>, Error> {
        let (masters, id) = (&self.0.masters, key.id);
        if key.wrapped.master == *current {
            let first = masters.without_other_plugins();
            let result = first.unwrap(&key.wrapped, id).await;
            // Two plugins may report the same ID for different keys.
            if result.is_ok() || first == *masters {
                return result.map(|_| None);
            }
        }
        let list = self.0.list.borrow();
        let wrapped = masters.wrap(&masters.unwrap(&key.wrapped, id).await?, &list).await?;
        if wrapped.master != *current && masters.current().await?.is_some_and(|c| c.key == *current)
        {
            let used = &wrapped.master;
            let error = format!("the KMS plugin reports {current}, but encrypts with {used}");
            return Err(Error::Plugins(vec![error]));
        }
        Ok(Some(wrapped))
    }
}
