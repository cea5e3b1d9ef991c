//! Backup store: encrypted, write-once objects that are verified by reading them back. Names are
//! relative to the backup URL.

#[cfg(test)]
mod tests;

use std::{
    io,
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
    Error, StoreConfig,
    client::Client,
    deadline::Deadline,
    encryption::Keys,
    error_text::{describe, http_status, root_cause},
    runtime,
};
use orrery_concurrency::{
    dependency::{Dependency, Kind, single_flight::SingleFlight},
    panics::contain,
};
use orrery_storage::off_thread;

/// Time that a request may make no progress. A hung file system has no timeout of its own.
const TIMEOUT: Duration = Duration::from_secs(40);

/// An upload reports no progress, so it gets the time that it needs at this rate, in bytes per
/// second. The HTTP client closes a connection whose data is not acknowledged for 30 s.
const UPLOAD_RATE_MIN: u64 = 16 << 10;

/// The store's claim about an object's size is trusted up to this when memory is reserved.
const RESERVED_BYTES_MAX: u64 = 16 << 20;

/// Read attempts before an object is considered unreachable or corrupt, and the backoff step
/// between them.
const READ_ATTEMPTS: u32 = 5;
const BACKOFF_STEP: Duration = Duration::from_millis(50);

/// Maximum backoff between retries against a busy store.
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// Handle to a backup store. Cheap to clone.
#[derive(Clone)]
pub struct BackupStore {
    client: Arc<Client>,
    /// The URL with secrets redacted.
    url: Arc<str>,
    key: Option<Arc<Keys>>,
    retry: Option<Arc<RetryPolicy>>,
}

/// Extended retries against a busy store, for restores.
struct RetryPolicy {
    limit: Duration,
    notify: fn(&Error),
    has_notified: AtomicBool,
    has_responded: AtomicBool,
}

impl BackupStore {
    /// Reads the key and credential files. Sends no requests.
    ///
    /// # Errors
    /// Fails with [`Error::Config`] if the configuration is invalid.
    pub fn open(config: &StoreConfig) -> Result<BackupStore, Error> {
        let client = Arc::new(Client::new(config)?);
        let read = |current| Keys::read(current, &config.other_key_files);
        let key = config.key_file.as_deref().map(read).transpose()?.map(Arc::new);
        Ok(Self {
            client,
            url: orrery_input::secrets::redact_url(&config.url).into(),
            key,
            retry: None,
        })
    }

    /// Returns a store in memory with `objects`, as pairs of name and plaintext.
    ///
    /// # Errors
    /// Fails if the key file is invalid.
    #[cfg(feature = "test-util")]
    pub async fn in_memory(
        key_file: &std::path::Path,
        objects: impl IntoIterator<Item = (String, Vec<u8>)>,
    ) -> Result<BackupStore, Error> {
        let key = Arc::new(Keys::read(key_file, &[])?);
        let client = Arc::new(Client::in_memory());
        let store =
            BackupStore { client, url: "memory://".into(), key: Some(key.clone()), retry: None };
        for (name, content) in objects {
            let stored =
                store.client.create(&store.path(&name), key.encrypt_bytes(&name, &content)).await;
            stored.map_err(|error| Error::Unreachable(error.to_string()))?;
        }
        Ok(store)
    }

    /// Retries each read for up to `limit` if the store is busy or has responded before. Calls
    /// `notify` on the first such retry.
    pub fn with_retry(self, limit: Duration, notify: fn(&Error)) -> BackupStore {
        let (has_notified, has_responded) = Default::default();
        let retry = Arc::new(RetryPolicy { limit, notify, has_notified, has_responded });
        BackupStore { retry: (!self.client.config.is_local()).then_some(retry), ..self }
    }

    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns why the key that encrypts new objects is not known to be secret.
    pub fn key_weakness(&self) -> Option<orrery_input::small_file::Weakness> {
        self.key.as_ref()?.weakness()
    }

    /// Checks that the key files still hold the key that encrypts new objects.
    ///
    /// # Errors
    /// Fails with [`Error::Config`] if they do not, or cannot be read.
    pub async fn check_key_files(&self) -> Result<(), Error> {
        static READS: SingleFlight<Result<bool, Error>> = SingleFlight::new("backup-key");
        let (client, key) = (self.client.clone(), self.key()?);
        let path = client.config.key_file.clone().unwrap_or_default();
        let name = format!("--backup-key-file {}", path.display());
        let read = move || Ok(Keys::read(&path, &client.config.other_key_files)?.can_read(&key));
        let read = READS.run(Dependency::new(Kind::MasterKey, name.clone()), read);
        let reason = match timeout(TIMEOUT, read).await {
            Ok(Ok(Ok(true))) => return Ok(()),
            Ok(Ok(Ok(false))) => "no longer has the key in use; put that key back",
            Ok(Ok(Err(error))) => return Err(error),
            Ok(Err(_)) | Err(_) => "does not respond",
        };
        Err(Error::Config(format!("{name} {reason}")))
    }

    /// Writes an object and verifies it by reading it back. After an error, do not reuse `name`.
    pub(super) async fn put(&self, name: &str, body: impl Message + 'static) -> Result<(), Error> {
        let (key, owned_name) = (self.key()?, name.to_owned());
        let object = off_thread(move || key.encrypt(&owned_name, &body)).await;
        let (client, path, sent) = (self.client.clone(), self.path(name), object.clone());
        let put = async move { client.create(&path, sent).await };
        let bytes = if self.client.config.is_local() { 0 } else { object.len() as u64 };
        let deadline = Deadline::new(TIMEOUT + Duration::from_secs(bytes / UPLOAD_RATE_MIN));
        self.call(name, deadline, put).await.map_err(|error| match error {
            Error::Missing(_) => Error::Unreachable(format!("{}: no such bucket", self.url())),
            error => error,
        })?;
        if self.get_raw(name).await? == object {
            return Ok(());
        }
        // If the delete fails too, a restore skips the object.
        let _ = self.delete(vec![name.to_owned()]).await;
        Err(Error::Corrupt(name.to_owned()))
    }

    /// Reads and decrypts an object.
    ///
    /// # Errors
    /// Fails if the object cannot be fetched, or was not written under this name with this key.
    pub async fn get<M: Message + Default + 'static>(&self, name: &str) -> Result<M, Error> {
        self.retrying(|| async {
            let (key, object, name) = (self.key()?, self.get_raw(name).await?, name.to_owned());
            off_thread(move || key.decrypt(&name, object)).await
        })
        .await
    }

    /// Returns whether an object was encrypted with a key that now only decrypts.
    ///
    /// # Errors
    /// Fails if the object cannot be fetched.
    pub async fn has_outdated_key(&self, name: &str) -> Result<bool, Error> {
        let key = self.key()?;
        Ok(key.has_others() && key.is_outdated(&self.retrying(|| self.get_raw(name)).await?))
    }

    /// Returns the base names of the subdirectories and objects in `dir`.
    pub(super) async fn list(&self, dir: &str) -> Result<Vec<String>, Error> {
        let list = self.listing(dir).await?;
        let paths = list.common_prefixes.iter().chain(list.objects.iter().map(|o| &o.location));
        Ok(paths.filter_map(Path::filename).map(str::to_owned).collect())
    }

    /// Returns the total size of the objects in `dir`.
    pub(super) async fn size(&self, dir: &str) -> Result<u64, Error> {
        Ok(self.listing(dir).await?.objects.iter().map(|object| object.size).sum())
    }

    async fn listing(&self, dir: &str) -> Result<ListResult, Error> {
        let list = || {
            let (client, path) = (self.client.clone(), self.path(dir));
            async move { client.store().await.list_with_delimiter(Some(&path)).await }
        };
        self.retrying(|| self.call(dir, Deadline::new(TIMEOUT), list())).await
    }

    /// Deletes the objects directly in `dir`, and then the directory.
    pub(super) async fn clear(&self, dir: &str) -> Result<(), Error> {
        let objects = self.listing(dir).await?.objects;
        let names = objects.iter().filter_map(|object| object.location.filename());
        self.delete(names.map(|name| format!("{dir}/{name}")).collect()).await?;
        self.remove_dir(dir).await
    }

    /// Removes `dir` if it is empty, and the store keeps empty directories.
    pub(super) async fn remove_dir(&self, dir: &str) -> Result<(), Error> {
        let (client, path) = (self.client.clone(), self.path(dir));
        let remove = async move {
            client.remove_dir(&path).await;
            Ok(())
        };
        self.call(dir, Deadline::new(TIMEOUT), remove).await
    }

    pub(super) async fn delete(&self, names: Vec<String>) -> Result<(), Error> {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
        let (client, deadline) = (self.client.clone(), Deadline::new(TIMEOUT));
        let progress = deadline.clone();
        let delete = async move {
            let mut results = client.store().await.delete_stream(stream::iter(paths).boxed());
            while let Some(result) = results.next().await {
                match result {
                    Ok(_) | Err(object_store::Error::NotFound { .. }) => progress.extend(),
                    Err(error) => return Err(error),
                }
            }
            Ok(())
        };
        self.call("", deadline, delete).await
    }

    async fn get_raw(&self, name: &str) -> Result<Bytes, Error> {
        let (client, path) = (self.client.clone(), self.path(name));
        let deadline = Deadline::new(TIMEOUT);
        let progress = deadline.clone();
        let get = async move {
            let response = client.store().await.get(&path).await?;
            // A stream would read a file in steps of 8 KiB, each on another thread.
            if client.config.is_local() {
                return response.bytes().await;
            }
            let mut object =
                Vec::with_capacity(response.meta.size.min(RESERVED_BYTES_MAX) as usize);
            let mut body = response.into_stream();
            while let Some(part) = body.try_next().await? {
                object.extend_from_slice(&part);
                progress.extend();
            }
            Ok(object.into())
        };
        self.call(name, deadline, get).await
    }

    async fn call<T: Send + 'static>(
        &self,
        name: &str,
        deadline: Deadline,
        request: impl Future<Output = object_store::Result<T>> + Send + 'static,
    ) -> Result<T, Error> {
        let request = contain(request);
        let request = async {
            let outcome = match self.client.config.is_local() {
                _ if self.client.is_in_memory => Ok(request.await),
                true => runtime::local(request).await,
                false => runtime::remote(request).await,
            };
            outcome?.map_err(io::Error::other)
        };
        let reason = match deadline.run(request).await {
            Some(Ok(Ok(resp))) => return Ok(resp),
            Some(Ok(Err(object_store::Error::NotFound { .. }))) => {
                return Err(Error::Missing(name.to_owned()));
            }
            Some(Ok(Err(error))) if self.client.config.is_local() => root_cause(&error).to_string(),
            Some(Ok(Err(error))) => describe(&error),
            Some(Err(error)) => error.to_string(),
            None => format!("timed out after {:?}", deadline.limit),
        };
        Err(Error::Unreachable(format!("{}: {reason}", self.url())))
    }

    async fn retrying<T, F: Future<Output = Result<T, Error>>>(
        &self,
        op: impl Fn() -> F,
    ) -> Result<T, Error> {
        let (start, mut attempt) = (Instant::now(), 0);
        loop {
            attempt += 1;
            match (op().await, &self.retry) {
                (Err(Error::Unreachable(_) | Error::Corrupt(_)), _) if attempt < READ_ATTEMPTS => {}
                (Err(error), Some(retry)) if retry.should_retry(&error, start) => {}
                (Ok(resp), Some(retry)) => {
                    retry.has_responded.store(true, Ordering::Relaxed);
                    return Ok(resp);
                }
                (resp, _) => return resp,
            }
            sleep((BACKOFF_STEP * attempt).min(BACKOFF_MAX)).await;
        }
    }

    fn key(&self) -> Result<Arc<Keys>, Error> {
        self.key.clone().ok_or_else(|| Error::Config("--backup-key-file is required".to_owned()))
    }

    fn path(&self, name: &str) -> Path {
        self.client.root.parts().chain(name.split('/').map(Into::into)).collect()
    }
}

impl RetryPolicy {
    fn should_retry(&self, error: &Error, since: Instant) -> bool {
        let Error::Unreachable(text) = error else { return false };
        let is_transient = match http_status(text) {
            Some(status) => matches!(status, 408 | 429 | 500 | 502..=504),
            // If the store has never responded, the address is probably wrong.
            None => self.has_responded.load(Ordering::Relaxed),
        };
        let retry = is_transient && since.elapsed() < self.limit;
        if retry && !self.has_notified.swap(true, Ordering::Relaxed) {
            (self.notify)(error);
        }
        retry
    }
}
