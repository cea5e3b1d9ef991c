//! The objects of a backup: written once, read back, and encrypted. Names are relative to its URL.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::{ObjectStore, ObjectStoreExt, PutMode, path::Path};
use prost::Message;
use tokio::time::{sleep, timeout};

use super::{Access, Error, seal::Key};
use crate::storage::off_thread;

/// How long one request may take; a directory that hangs has no limit of its own.
const TIMEOUT: Duration = Duration::from_secs(40);

/// How often something is asked for before it counts as unreachable or damaged, and the pause in
/// between.
const READS: u32 = 5;
const READ_AGAIN: Duration = Duration::from_millis(50);

/// Clones share the connections.
#[derive(Clone)]
pub struct Target {
    store: Arc<dyn ObjectStore>,
    root: Path,
    key: Option<Arc<Key>>,
    url: Arc<str>,
}

impl Target {
    /// Reads the files that `access` names, and asks nobody yet.
    ///
    /// # Errors
    /// [`Error::Setting`].
    pub fn open(access: &Access) -> Result<Target, Error> {
        let (store, root) = access.store()?;
        let key = access.key_file.as_deref().map(Key::read).transpose()?.map(Arc::new);
        Ok(Target { store, root, key, url: access.url.as_str().into() })
    }

    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns once the object has been read back. After an error the name is not to be used again.
    pub(super) async fn put(
        &self,
        name: &str,
        content: impl Message + 'static,
    ) -> Result<(), Error> {
        let (key, own) = (self.key()?, name.to_owned());
        let object = off_thread(move || key.seal(&own, &content)).await;
        let path = self.path(name);
        let put = async {
            match self.store.put_opts(&path, object.clone().into(), PutMode::Create.into()).await {
                // The library has repeated a request that had worked.
                Ok(_) | Err(object_store::Error::AlreadyExists { .. }) => Ok(()),
                Err(error) => Err(error),
            }
        };
        self.ask(name, put).await.map_err(|error| match error {
            Error::Missing(_) => Error::Unreachable(format!("{}: no such bucket", self.url)),
            error => error,
        })?;
        if self.bytes(name).await? == object {
            return Ok(());
        }
        // If that fails, too, a restore passes over it.
        let _ = self.delete(vec![name.to_owned()]).await;
        Err(Error::Damaged(name.to_owned()))
    }

    /// # Errors
    /// It can't be had, or is not what was written under that name with this key.
    pub async fn get<M: Message + Default + 'static>(&self, name: &str) -> Result<M, Error> {
        patiently(|| async {
            let (key, object, name) = (self.key()?, self.bytes(name).await?, name.to_owned());
            off_thread(move || key.open(&name, object)).await
        })
        .await
    }

    /// The last parts of the names of the folders in a folder, and of its objects.
    pub(super) async fn list(&self, folder: &str) -> Result<Vec<String>, Error> {
        let path = self.path(folder);
        let found = patiently(|| self.ask(folder, self.store.list_with_delimiter(Some(&path))));
        let found = found.await?;
        let paths = found.common_prefixes.iter().chain(found.objects.iter().map(|it| &it.location));
        Ok(paths.filter_map(Path::filename).map(str::to_owned).collect())
    }

    /// Deletes the objects of a folder that has no folders.
    pub(super) async fn clear(&self, folder: &str) -> Result<(), Error> {
        let names = self.list(folder).await?;
        self.delete(names.iter().map(|name| format!("{folder}/{name}")).collect()).await
    }

    pub(super) async fn delete(&self, names: Vec<String>) -> Result<(), Error> {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
        let deleted = self.store.delete_stream(stream::iter(paths).boxed());
        let deleted = deleted.filter(|it| {
            std::future::ready(!matches!(it, Err(object_store::Error::NotFound { .. })))
        });
        self.ask("", deleted.try_collect::<Vec<_>>()).await.map(drop)
    }

    async fn bytes(&self, name: &str) -> Result<Bytes, Error> {
        self.ask(name, async { self.store.get(&self.path(name)).await?.bytes().await }).await
    }

    async fn ask<T>(
        &self,
        name: &str,
        request: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T, Error> {
        let why = match timeout(TIMEOUT, request).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(object_store::Error::NotFound { .. })) => {
                return Err(Error::Missing(name.to_owned()));
            }
            Ok(Err(error)) => cause(&error),
            Err(_) => format!("no answer within {TIMEOUT:?}"),
        };
        Err(Error::Unreachable(format!("{}: {why}", self.url)))
    }

    fn key(&self) -> Result<Arc<Key>, Error> {
        self.key.clone().ok_or_else(|| Error::Setting("--backup-key-file is needed".to_owned()))
    }

    fn path(&self, name: &str) -> Path {
        self.root.parts().chain(name.split('/').map(Into::into)).collect()
    }
}

/// The innermost error. Those around it name the object and how long it took, and so are new each
/// time.
fn cause(error: &(dyn std::error::Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.last().unwrap_or(error).to_string()
}

async fn patiently<T, F: Future<Output = Result<T, Error>>>(
    ask: impl Fn() -> F,
) -> Result<T, Error> {
    for attempt in 1..READS {
        match ask().await {
            Err(Error::Unreachable(_) | Error::Damaged(_)) => sleep(READ_AGAIN * attempt).await,
            answer => return answer,
        }
    }
    ask().await
}
