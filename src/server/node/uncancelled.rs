//! Work that must not stop halfway when its caller is cancelled.
//!
//! A client's call is a future that is dropped, at whichever `await` it has reached, when the
//! client disconnects or its deadline passes. Work that changes shared state on both sides of an
//! `await` either undoes the first change in a `Drop`, or runs here.

use std::{future, panic};

use tracing::Instrument;

/// Runs `work` to its end in a task of its own, from the first poll on, and returns its result.
/// `work` must end by itself: nothing cancels it.
pub(crate) async fn uncancelled<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> T {
    match tokio::spawn(work.in_current_span()).await {
        Ok(done) => done,
        Err(error) => match error.try_into_panic() {
            Ok(panic) => panic::resume_unwind(panic),
            // The runtime is shutting down, and the caller with it.
            Err(_) => future::pending().await,
        },
    }
}
