//! Object store client that is rebuilt when its credential files change.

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

use super::{Error, StoreConfig};
use storage::off_thread;

/// Minimum interval between reads of the credential files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Client {
    pub(super) config: StoreConfig,
    /// The backup's root path within the store.
    pub(super) root: Path,
    current: Mutex<CachedStore>,
    /// Whether writes use put-if-absent. Names are random, so this is only a precaution, but some
    /// bucket policies require it.
    is_conditional: AtomicBool,
    /// Requests never block, so they need no runtime of their own.
    pub(super) is_in_memory: bool,
}

struct CachedStore {
    store: Arc<dyn ObjectStore>,
    files: Vec<Vec<u8>>,
    read_at: Instant,
}

impl Client {
    /// # Errors
    /// Fails with [`Error::Config`] if the configuration is invalid.
    pub(super) fn new(config: &StoreConfig) -> Result<Client, Error> {
        let files = config.credential_files();
        let (store, root) = config.store()?;
        let current = Mutex::new(CachedStore { store, files, read_at: Instant::now() });
        // On a local file system, a conditional write would need hard link support.
        let is_conditional = AtomicBool::new(!config.is_local());
        Ok(Client { config: config.clone(), root, current, is_conditional, is_in_memory: false })
    }

    #[cfg(feature = "test-util")]
    pub(super) fn in_memory() -> Client {
        let config = StoreConfig::default();
        let store = Arc::new(object_store::memory::InMemory::new());
        let cached =
            CachedStore { store, files: config.credential_files(), read_at: Instant::now() };
        Client {
            config,
            root: Path::default(),
            current: Mutex::new(cached),
            is_conditional: AtomicBool::new(false),
            is_in_memory: true,
        }
    }

    /// Returns the store built from the latest well-formed credentials.
    pub(super) async fn store(&self) -> Arc<dyn ObjectStore> {
        let mut current = self.current.lock().await;
        if !current.files.is_empty() && current.read_at.elapsed() >= RELOAD_INTERVAL {
            let (config, prev) = (self.config.clone(), current.files.clone());
            let reload = move || {
                let files = config.credential_files();
                ((files != prev).then(|| config.store()), files)
            };
            let (reloaded, files) = off_thread(reload).await;
            (current.files, current.read_at) = (files, Instant::now());
            match reloaded {
                Some(Ok((store, _))) => {
                    info!("reloaded backup credentials");
                    current.store = store;
                }
                Some(Err(error)) => warn!(%error, "failed to reload backup credentials"),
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
                // `AlreadyExists` means that a successful request was retried.
                Ok(_) | Err(object_store::Error::AlreadyExists { .. }) => return Ok(()),
                Err(object_store::Error::NotImplemented { .. }) => {}
                Err(error) if matches!(http_status(&error.to_string()), Some(400 | 405 | 501)) => {}
                Err(error) => return Err(error),
            }
        }
        store.put(path, object.into()).await?;
        if self.is_conditional.swap(false, Ordering::Relaxed) {
            info!("backup store does not support conditional writes; using plain writes");
        }
        Ok(())
    }
}

/// Parses the HTTP status from an error message. `object_store` does not export the error type.
pub(super) fn http_status(error: &str) -> Option<u16> {
    error.split_once("status code: ")?.1.get(..3)?.parse().ok()
}
