//! Queueing a request with a deadline.

use tokio::{
    sync::mpsc,
    time::{Instant, timeout_at},
};

use crate::node::Error;

/// Adds a request to a queue. Only a full queue costs a timer.
///
/// # Errors
/// The queue is still full at the deadline, or the member has stopped.
pub(crate) async fn enqueue<T>(
    queue: &mpsc::Sender<T>,
    request: T,
    deadline: Instant,
) -> Result<(), Error> {
    let Err(unsent) = queue.try_send(request) else { return Ok(()) };
    let sent = Box::pin(timeout_at(deadline, queue.send(unsent.into_inner()))).await;
    sent.map_err(|_| Error::Timeout)?.map_err(|_| Error::Stopped)
}
