//! Backup store: encrypted, write-once objects that are verified by reading them back. Names are
//! relative to the backup URL.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::{ListResult, ObjectStoreExt, path::Path};
use prost::Message;
use tokio::time::{Instant, sleep, timeout};

use super::{
    Access, Error,
    client::{Client, http_status},
    encryption::Key,
};
use crate::storage::off_thread;
use base::panics::contain;

/// Timeout per request. A hung file system has no timeout of its own.
const TIMEOUT: Duration = Duration::from_secs(40);

/// Read attempts before an object is considered unreachable or corrupt, and the backoff step
/// between them.
const READS: u32 = 5;
const READ_AGAIN: Duration = Duration::from_millis(50);

/// Maximum backoff between retries against a busy store.
const BUSY_PAUSE_MAX: Duration = Duration::from_secs(5);

/// Handle to a backup store. Cheap to clone.
#[derive(Clone)]
pub struct Target {
    client: Arc<Client>,
    /// The URL with secrets redacted.
    url: Arc<str>,
    key: Option<Arc<Key>>,
    patience: Option<Arc<Patience>>,
}

/// Extended retries against a busy store, for command-line tools.
struct Patience {
    limit: Duration,
    notify: fn(&Error),
    has_notified: AtomicBool,
    has_answered: AtomicBool,
}

impl Target {
    /// Reads the key and credential files. Sends no requests.
    ///
    /// # Errors
    /// Fails with [`Error::Config`] if the configuration is invalid.
    pub fn open(access: &Access) -> Result<Target, Error> {
        let client = Arc::new(Client::new(access)?);
        let key = access.key_file.as_deref().map(Key::read).transpose()?.map(Arc::new);
        Ok(Target {
            client,
            url: base::secrets::redact_url(&access.url).into(),
            key,
            patience: None,
        })
    }

    /// Retries each read for up to `limit` if the store is busy or has responded before. Calls
    /// `notify` on the first such retry.
    pub fn waiting(self, limit: Duration, notify: fn(&Error)) -> Target {
        let (has_notified, has_answered) = Default::default();
        let patience = Arc::new(Patience { limit, notify, has_notified, has_answered });
        Target { patience: (!self.client.access.is_local()).then_some(patience), ..self }
    }

    pub fn url(&self) -> &str {
        &self.url
    }

    /// Writes an object and verifies it by reading it back. After an error, do not reuse `name`.
    pub(super) async fn put(
        &self,
        name: &str,
        content: impl Message + 'static,
    ) -> Result<(), Error> {
        let (key, own) = (self.key()?, name.to_owned());
        let object = off_thread(move || key.seal(&own, &content)).await;
        let path = self.path(name);
        let put = self.client.create(&path, object.clone());
        self.ask(name, put).await.map_err(|error| match error {
            Error::Missing(_) => Error::Unreachable(format!("{}: no such bucket", self.url())),
            error => error,
        })?;
        if self.bytes(name).await? == object {
            return Ok(());
        }
        // If the delete fails too, a restore skips the object.
        let _ = self.delete(vec![name.to_owned()]).await;
        Err(Error::Damaged(name.to_owned()))
    }

    /// Reads and decrypts an object.
    ///
    /// # Errors
    /// Fails if the object cannot be fetched, or was not written under this name with this key.
    pub async fn get<M: Message + Default + 'static>(&self, name: &str) -> Result<M, Error> {
        self.patiently(|| async {
            let (key, object, name) = (self.key()?, self.bytes(name).await?, name.to_owned());
            off_thread(move || key.open(&name, object)).await
        })
        .await
    }

    /// Returns the base names of the subdirectories and objects in `dir`.
    pub(super) async fn list(&self, folder: &str) -> Result<Vec<String>, Error> {
        let found = self.listing(folder).await?;
        let paths = found.common_prefixes.iter().chain(found.objects.iter().map(|it| &it.location));
        Ok(paths.filter_map(Path::filename).map(str::to_owned).collect())
    }

    /// Returns the total size of the objects in `dir`.
    pub(super) async fn size(&self, folder: &str) -> Result<u64, Error> {
        Ok(self.listing(folder).await?.objects.iter().map(|object| object.size).sum())
    }

    async fn listing(&self, folder: &str) -> Result<ListResult, Error> {
        let path = self.path(folder);
        let list = || async { self.client.store().await.list_with_delimiter(Some(&path)).await };
        self.patiently(|| self.ask(folder, list())).await
    }

    /// Deletes all objects in `dir`, which must have no subdirectories.
    pub(super) async fn clear(&self, folder: &str) -> Result<(), Error> {
        let names = self.list(folder).await?;
        self.delete(names.iter().map(|name| format!("{folder}/{name}")).collect()).await
    }

    pub(super) async fn delete(&self, names: Vec<String>) -> Result<(), Error> {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
        let deleted = self.client.store().await.delete_stream(stream::iter(paths).boxed());
        let deleted = deleted.filter(|it| {
            std::future::ready(!matches!(it, Err(object_store::Error::NotFound { .. })))
        });
        self.ask("", deleted.try_collect::<Vec<_>>()).await.map(drop)
    }

    async fn bytes(&self, name: &str) -> Result<Bytes, Error> {
        self.ask(name, async {
            self.client.store().await.get(&self.path(name)).await?.bytes().await
        })
        .await
    }

    async fn ask<T>(
        &self,
        name: &str,
        request: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T, Error> {
        let why = match timeout(TIMEOUT, contain(request)).await {
            Ok(Ok(Ok(answer))) => return Ok(answer),
            Ok(Ok(Err(object_store::Error::NotFound { .. }))) => {
                return Err(Error::Missing(name.to_owned()));
            }
            Ok(Ok(Err(error))) => cause(&error),
            Ok(Err(panic)) => panic.to_string(),
            Err(_) => format!("timed out after {TIMEOUT:?}"),
        };
        Err(Error::Unreachable(format!("{}: {why}", self.url())))
    }

    async fn patiently<T, F: Future<Output = Result<T, Error>>>(
        &self,
        ask: impl Fn() -> F,
    ) -> Result<T, Error> {
        let (begun, mut attempt) = (Instant::now(), 0);
        loop {
            attempt += 1;
            match (ask().await, &self.patience) {
                (Err(Error::Unreachable(_) | Error::Damaged(_)), _) if attempt < READS => {}
                (Err(error), Some(patience)) if patience.waits(&error, begun) => {}
                (Ok(answer), Some(patience)) => {
                    patience.has_answered.store(true, Ordering::Relaxed);
                    return Ok(answer);
                }
                (answer, _) => return answer,
            }
            sleep((READ_AGAIN * attempt).min(BUSY_PAUSE_MAX)).await;
        }
    }

    fn key(&self) -> Result<Arc<Key>, Error> {
        self.key.clone().ok_or_else(|| Error::Setting("--backup-key-file is required".to_owned()))
    }

    fn path(&self, name: &str) -> Path {
        self.client.root.parts().chain(name.split('/').map(Into::into)).collect()
    }
}

impl Patience {
    fn waits(&self, error: &Error, since: Instant) -> bool {
        let Error::Unreachable(text) = error else { return false };
        let is_transient = match http_status(text) {
            Some(status) => matches!(status, 408 | 429 | 500 | 502..=504),
            // If the store has never responded, the address is probably wrong.
            None => self.has_answered.load(Ordering::Relaxed),
        };
        let waits = is_transient && since.elapsed() < self.limit;
        if waits && !self.has_notified.swap(true, Ordering::Relaxed) {
            (self.notify)(error);
        }
        waits
    }
}

/// Returns the innermost error. The outer ones include the object name and elapsed time, and so
/// differ on every attempt.
fn cause(error: &(dyn std::error::Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.last().unwrap_or(error).to_string()
}
