//! Runs requests to the backup store on a runtime of their own.
//!
//! `object_store` does file I/O and DNS lookups on the blocking pool of the current runtime, where
//! they cannot be cancelled, and signs uploads on its workers. The member's runtime must have
//! neither. This one is never shut down, so a hung request does not delay an exit.

use std::{io, sync::LazyLock};

use tokio::{
    runtime::{Builder, Runtime},
    sync::Semaphore,
};
use tokio_util::task::AbortOnDropHandle;

use orrery_concurrency::dependency::{Dependency, Kind};

/// Threads for HTTP, TLS and signatures.
const WORKERS: usize = 2;

/// Threads that may wait for a file system or for DNS.
const BLOCKING_THREADS_MAX: usize = 8;

static RUNTIME: LazyLock<io::Result<Runtime>> = LazyLock::new(|| {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(WORKERS).max_blocking_threads(BLOCKING_THREADS_MAX);
    builder.thread_name("backup-store").enable_all().build()
});

/// Keeps abandoned requests, with their objects, from accumulating in the blocking pool's queue.
static FILE_PERMITS: Semaphore = Semaphore::const_new(BLOCKING_THREADS_MAX);

/// Runs a request to an object store. Dropping the future cancels it.
///
/// # Errors
/// Fails if the runtime cannot be started.
pub(super) async fn remote<T: Send + 'static>(
    request: impl Future<Output = T> + Send + 'static,
) -> io::Result<T> {
    Ok(AbortOnDropHandle::new(runtime()?.spawn(request)).await?)
}

/// Runs a request to a directory. Once it has a thread, it continues if the future is dropped.
///
/// # Errors
/// Fails if the runtime cannot be started.
pub(super) async fn local<T: Send + 'static>(
    request: impl Future<Output = T> + Send + 'static,
) -> io::Result<T> {
    // The permit is awaited in a task, because a caller that reads ahead may not be polled.
    remote(async {
        let permit = FILE_PERMITS.acquire().await;
        let pending = Dependency::new(Kind::BackupDirectory, "the backup directory").begin();
        let task = tokio::spawn(async {
            let _held = (permit, pending);
            request.await
        });
        Ok(task.await?)
    })
    .await?
}

fn runtime() -> io::Result<&'static Runtime> {
    RUNTIME.as_ref().map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::{mpsc, oneshot};

    use super::*;

    #[tokio::test]
    async fn abandoned_requests_do_not_accumulate() {
        let (volume, (started, mut starts)) = (Arc::new(Semaphore::new(0)), mpsc::channel(1));
        let request = |object: oneshot::Sender<()>| {
            let (volume, started) = (volume.clone(), started.clone());
            Box::pin(local(async move {
                started.send(()).await.unwrap();
                drop((volume.acquire().await, object));
            }))
        };
        for attempt in 0..10 * BLOCKING_THREADS_MAX {
            let (object, freed) = oneshot::channel();
            let mut request = request(object);
            assert!(futures::poll!(&mut request).is_pending());
            if attempt < BLOCKING_THREADS_MAX {
                starts.recv().await;
                continue;
            }
            remote(async {}).await.unwrap();
            drop(request);
            tokio::select! {
                biased;
                _ = starts.recv() => panic!("request {attempt} was started"),
                _ = freed => {}
            }
        }
        volume.close();
        assert_eq!(local(async { 7 }).await.unwrap(), 7);
    }
}
