//! Object store client that is rebuilt when its credential files change.

use std::{
    fs, io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use object_store::{ObjectStore, ObjectStoreExt, PutMode, local::LocalFileSystem, path::Path};
use tokio::{sync::Mutex, time::Instant};
use tracing::{info, warn};

use super::{Error, StoreConfig, access::Stores, error_text::http_status};
use orrery_storage::off_thread;

/// Minimum interval between reads of the credential files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// The kinds of write, in order of preference.
const WRITE_MODES: [WriteMode; 4] = [
    WriteMode { is_conditional: true, has_checksum: false },
    WriteMode { is_conditional: true, has_checksum: true },
    WriteMode { is_conditional: false, has_checksum: false },
    WriteMode { is_conditional: false, has_checksum: true },
];

/// The index of the mode without options.
const PLAIN_WRITE: usize = 2;

pub(super) struct Client {
    pub(super) config: StoreConfig,
    /// The backup's root path within the store.
    pub(super) root: Path,
    current: Mutex<CachedStore>,
    /// The index in [`WRITE_MODES`] of the last successful write.
    write_mode: AtomicUsize,
    /// Requests never block, so they need no runtime of their own.
    pub(super) is_in_memory: bool,
}

/// The options of a write. Some stores require each, and others reject it.
struct WriteMode {
    /// Put-if-absent. Names are random, so this is only a precaution.
    is_conditional: bool,
    has_checksum: bool,
}

struct CachedStore {
    store: Stores,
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
        let write_mode = AtomicUsize::new(if config.is_local() { PLAIN_WRITE } else { 0 });
        Ok(Client { config: config.clone(), root, current, write_mode, is_in_memory: false })
    }

    #[cfg(feature = "test-util")]
    pub(super) fn in_memory() -> Client {
        let config = StoreConfig::default();
        let store = Stores::new(object_store::memory::InMemory::new());
        let cached =
            CachedStore { store, files: config.credential_files(), read_at: Instant::now() };
        Client {
            config,
            root: Path::default(),
            current: Mutex::new(cached),
            write_mode: AtomicUsize::new(PLAIN_WRITE),
            is_in_memory: true,
        }
    }

    /// Returns the store built from the latest well-formed credentials.
    pub(super) async fn store(&self) -> Arc<dyn ObjectStore> {
        self.stores().await.plain
    }

    async fn stores(&self) -> Stores {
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

    /// Writes an object under a new name. If the store rejects the request, tries the other modes.
    pub(super) async fn create(&self, path: &Path, object: Bytes) -> object_store::Result<()> {
        let (stores, last) = (self.stores().await, self.write_mode.load(Ordering::Relaxed));
        // A store that has needed a checksum rejects a plain write for that reason alone.
        let needs_checksum = WRITE_MODES[last].has_checksum && stores.checksummed.is_some();
        let telling = if needs_checksum { last } else { PLAIN_WRITE };
        let mut result = Ok(());
        for index in [last].into_iter().chain((0..WRITE_MODES.len()).filter(|i| *i != last)) {
            let WriteMode { is_conditional, has_checksum } = WRITE_MODES[index];
            let store =
                if has_checksum { stores.checksummed.as_ref() } else { Some(&stores.plain) };
            let Some(store) = store else { continue };
            let mode = if is_conditional { PutMode::Create } else { PutMode::Overwrite };
            match store.put_opts(path, object.clone().into(), mode.into()).await {
                // `AlreadyExists` means that a successful request was retried.
                Ok(_) | Err(object_store::Error::AlreadyExists { .. }) => {
                    if self.write_mode.swap(index, Ordering::Relaxed) != index {
                        info!(is_conditional, has_checksum, "adapted writes to the backup store");
                    }
                    return Ok(());
                }
                Err(error) if !is_rejection(&error) => return Err(error),
                // The other errors may only concern an option, or the lack of one.
                Err(error) if index == telling => result = Err(error),
                Err(_) => {}
            }
        }
        result
    }

    /// Removes a directory without objects, in the stores that keep those. Readers ignore such a
    /// directory, so a failure is harmless.
    pub(super) async fn remove_dir(&self, dir: &Path) {
        if self.config.is_azure() {
            // Only an account with a hierarchical namespace has directories, and it may refuse.
            let _ = self.store().await.delete(dir).await;
        } else if self.config.is_local()
            && let Ok(dir) = LocalFileSystem::new().path_to_filesystem(dir)
        {
            let _ = tokio::task::spawn_blocking(move || remove_local_dir(&dir)).await;
        }
    }
}

/// Returns whether a write may have failed because of its mode.
fn is_rejection(error: &object_store::Error) -> bool {
    matches!(error, object_store::Error::NotImplemented { .. })
        || matches!(http_status(&error.to_string()), Some(400 | 405 | 501))
}

/// Removes `dir` with the files `NAME#NUMBER` of interrupted uploads, which listings omit.
fn remove_local_dir(dir: &std::path::Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let suffix = name.to_str().and_then(|name| name.split_once('#'));
        if suffix.is_some_and(|(_, number)| number.parse::<u32>().is_ok()) {
            fs::remove_file(entry.path())?;
        }
    }
    fs::remove_dir(dir)
}
