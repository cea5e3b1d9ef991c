//! Shields work from the cancellation of its caller.
//!
//! An RPC's future is dropped at any `await` when the client disconnects or its deadline expires.
//! Work that changes shared state on both sides of an `await` must either undo the first change in
//! a `Drop`, or run through [`uncancelled`]. Metrics and log lines about it use [`observe`].

use std::{marker::PhantomData, pin::Pin};

use futures::FutureExt;
use tracing::Instrument;

use crate::{RedirectScope, requester};
use orrery_storage::join_task;

/// Calls a function when it is dropped, unless that was taken.
struct OnDrop<F: FnOnce(Option<&T>), T>(Option<F>, PhantomData<fn(&T)>);

impl<F: FnOnce(Option<&T>), T> Drop for OnDrop<F, T> {
    fn drop(&mut self) {
        if let Some(record) = self.0.take() {
            record(None);
        }
    }
}

/// Spawns `work` on the first poll and returns its result. Nothing cancels the task, so `work` must
/// terminate on its own.
pub async fn uncancelled<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> T {
    let work = requester::on_behalf_of(requester::current(), work);
    let work = RedirectScope::run(RedirectScope::current(), work);
    let detached = RedirectScope::current().map(RedirectScope::detach);
    let work = work.inspect(|_| drop(detached));
    join_task(tokio::spawn(work.in_current_span())).await
}

/// Awaits `work`, and calls `record` once: with its result, or with `None` if it is cancelled.
/// Takes a reference, because a future that is passed by value would be stored twice.
pub async fn observe<T>(
    work: Pin<&mut impl Future<Output = T>>,
    record: impl FnOnce(Option<&T>),
) -> T {
    let mut guard = OnDrop(Some(record), PhantomData);
    let result = work.await;
    if let Some(record) = guard.0.take() {
        record(Some(&result));
    }
    result
}

#[cfg(test)]
mod tests {
    use std::{future::pending, pin::pin};

    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn observes_result_and_cancellation() {
        let mut seen = Vec::new();
        observe(pin!(async { 7 }), |result| seen.push(result.copied())).now_or_never();
        observe(pin!(pending()), |result| seen.push(result.copied())).now_or_never();
        assert_eq!(seen, [Some(7), None]);
    }

    #[tokio::test]
    async fn work_that_outlives_its_call_may_still_have_an_effect() {
        let call = async {
            uncancelled(async {}).await;
            assert!(!RedirectScope::may_have_effect());
            let (_finish, finished) = oneshot::channel::<()>();
            assert!(uncancelled(finished).now_or_never().is_none());
            assert!(RedirectScope::may_have_effect());
        };
        RedirectScope::run(Some(RedirectScope::default()), call).await;
    }
}
