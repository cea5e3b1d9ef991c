//! Shields work from the cancellation of its caller.
//!
//! An RPC's future is dropped at any `await` when the client disconnects or its deadline expires.
//! Work that changes shared state on both sides of an `await` must either undo the first change in
//! a `Drop`, or run through [`uncancelled`].

use tracing::Instrument;

use crate::{RedirectScope, requester};
use storage::join_task;

/// Spawns `work` on the first poll and returns its result. Nothing cancels the task, so `work` must
/// terminate on its own.
pub async fn uncancelled<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> T {
    let work = requester::on_behalf_of(requester::current(), work);
    let work = RedirectScope::run(RedirectScope::current(), work);
    join_task(tokio::spawn(work.in_current_span())).await
}
