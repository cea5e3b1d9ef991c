//! Work that must not stop halfway when its caller is cancelled.
//!
//! A client's call is a future that is dropped, at whichever `await` it has reached, when the
//! client disconnects or its deadline passes. Work that changes shared state on both sides of an
//! `await` either undoes the first change in a `Drop`, or runs here.

use tracing::Instrument;

use crate::storage::joined;

/// Runs `work` to its end in a task of its own, from the first poll on, and returns its result.
/// `work` must end by itself: nothing cancels it.
pub(crate) async fn uncancelled<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> T {
    joined(tokio::spawn(work.in_current_span())).await
}
