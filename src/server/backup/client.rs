//! The client of an object store, which is replaced when its credentials change.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use object_store::{ObjectStore, ObjectStoreExt, PutMode, path::Path};
use tokio::{sync::Mutex, time::Instant};
use tracing::{info, warn};

use super::{Access, Error};
use crate::storage::off_thread;

/// Time between two reads of the files with credentials.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Client {
    pub(super) access: Access,
    /// Where in the store the backup is.
    pub(super) root: Path,
    current: Mutex<Current>,
    /// Whether writes ask the store to refuse a name that exists. Names are random, so this is a
    /// precaution; but the policies of some buckets require it.
    is_conditional: AtomicBool,
}

struct Current {
    store: Arc<dyn ObjectStore>,
    files: Vec<Vec<u8>>,
    read_at: Instant,
}

impl Client {
    /// # Errors
    /// [`Error::Setting`].
    pub(super) fn new(access: &Access) -> Result<Client, Error> {
        let files = access.credential_files();
        let (store, root) = access.store()?;
        let current = Mutex::new(Current { store, files, read_at: Instant::now() });
        // In a directory a conditional write needs a hard link.
        let is_conditional = AtomicBool::new(!access.is_local());
        Ok(Client { access: access.clone(), root, current, is_conditional })
    }

    /// With the newest credentials that were valid settings.
    pub(super) async fn store(&self) -> Arc<dyn ObjectStore> {
        let mut current = self.current.lock().await;
        if !current.files.is_empty() && current.read_at.elapsed() >= RELOAD_INTERVAL {
            let (access, before) = (self.access.clone(), current.files.clone());
            let reload = move || {
                let files = access.credential_files();
                ((files != before).then(|| access.store()), files)
            };
            let (reloaded, files) = off_thread(reload).await;
            (current.files, current.read_at) = (files, Instant::now());
            match reloaded {
                Some(Ok((store, _))) => {
                    info!("reloaded the credentials of the backup");
                    current.store = store;
                }
                Some(Err(error)) => warn!(%error, "failed to reload the credentials of the backup"),
                None => {}
            }
        }
        current.store.clone()
    }

    /// Writes an object under a new name.
    pub(super) async fn create(&self, path: &Path, object: Bytes) -> object_store::Result<()> {
        let store = self.store().await;
        if self.is_conditional.load(Ordering::Relaxed) {
            match store.put_opts(path, object.clone().into(), PutMode::Create.into()).await {
                // The library has repeated a request that had worked.
                Ok(_) | Err(object_store::Error::AlreadyExists { .. }) => return Ok(()),
                Err(object_store::Error::NotImplemented { .. }) => {}
                Err(error) if matches!(http_status(&error.to_string()), Some(400 | 405 | 501)) => {}
                Err(error) => return Err(error),
            }
        }
        store.put(path, object.into()).await?;
        if self.is_conditional.swap(false, Ordering::Relaxed) {
            info!("the target of the backup has no conditional writes; using plain ones");
        }
        Ok(())
    }
}

/// The status in the text of an error. The library does not export the type that holds it.
pub(super) fn http_status(error: &str) -> Option<u16> {
    error.split_once("status code: ")?.1.get(..3)?.parse().ok()
}
