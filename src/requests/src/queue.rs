//! Waits for room in what all clients share, without blocking the others.
//!
//! tokio hands a free permit to the oldest waiter, whether or not that is ever polled again. The
//! futures of a response stream are polled only while its client reads, so a client that has
//! stopped reading would collect all permits. Such a wait therefore runs in a task of its own.

use tokio::{
    sync::mpsc,
    time::{Instant, timeout_at},
};
use tokio_util::task::AbortOnDropHandle;

use crate::Error;
use orrery_storage::join_task;

/// Adds `request` to `queue`. Creates a task and a timer only if the queue is full.
///
/// # Errors
/// Fails if the queue is still full at the deadline, or the member has stopped.
pub(crate) async fn enqueue<T: Send + 'static>(
    queue: &mpsc::Sender<T>,
    request: T,
    deadline: Instant,
) -> Result<(), Error> {
    let sending = match queue.try_send(request) {
        Ok(()) => return Ok(()),
        Err(unsent) => {
            let queue = queue.clone();
            independently(async move {
                let sent = timeout_at(deadline, queue.send(unsent.into_inner())).await;
                sent.map_err(|_| Error::Timeout)?.map_err(|_| Error::Stopped)
            })
        }
    };
    sending.await
}

/// Starts `work`, which goes on while the returned future is not polled, until that is dropped.
pub fn independently<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> impl Future<Output = T> {
    join_task(AbortOnDropHandle::new(tokio::spawn(work)))
}

#[cfg(test)]
mod tests {
    use std::{pin::pin, time::Duration};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waiter_that_is_not_polled_blocks_no_other() {
        let (queue, mut received) = mpsc::channel(1);
        let deadline = Instant::now() + Duration::from_secs(1);
        enqueue(&queue, "first", deadline).await.unwrap();
        let mut stalled = pin!(enqueue(&queue, "stalled", deadline));
        assert!(futures::poll!(&mut stalled).is_pending());
        tokio::spawn(async move { while received.recv().await.is_some() {} });
        enqueue(&queue, "last", deadline).await.unwrap();
    }
}
