//! Sending to a bounded queue with a deadline.

use tokio::{
    sync::mpsc,
    time::{Instant, timeout_at},
};

use crate::Error;

/// Adds `request` to `queue`. Creates a timer only if the queue is full.
///
/// # Errors
/// Fails if the queue is still full at the deadline, or the member has stopped.
pub(crate) async fn enqueue<T>(
    queue: &mpsc::Sender<T>,
    request: T,
    deadline: Instant,
) -> Result<(), Error> {
    let Err(unsent) = queue.try_send(request) else { return Ok(()) };
    let sent = Box::pin(timeout_at(deadline, queue.send(unsent.into_inner()))).await;
    sent.map_err(|_| Error::Timeout)?.map_err(|_| Error::Stopped)
}
