//! Panic containment for background jobs.
//!
//! A panic aborts the process (`telemetry.rs`) unless it occurs in contained work. Contained work
//! must change replicated state only by proposing commands. If it panics while holding a core lock,
//! the lock is poisoned and its next user aborts the process.

use std::{
    cell::Cell,
    future::poll_fn,
    panic::{AssertUnwindSafe, catch_unwind},
    task::Poll,
};

thread_local! {
    static IS_CONTAINED: Cell<bool> = const { Cell::new(false) };
}

/// A contained panic, with its message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("internal error (panic): {0}")]
pub struct PanicError(String);

/// Returns true if a panic on this thread would currently be caught.
pub fn is_contained() -> bool {
    IS_CONTAINED.get()
}

/// Runs `work` for a caller on another thread, to which any panic is propagated. Pass the caller's
/// [`is_contained`] value.
pub fn inherit<T>(is_contained: bool, work: impl FnOnce() -> T) -> T {
    struct Reset(bool);
    impl Drop for Reset {
        fn drop(&mut self) {
            IS_CONTAINED.set(self.0);
        }
    }
    let _reset = Reset(IS_CONTAINED.replace(is_contained));
    work()
}

/// Runs a future, converting a panic into an error. Spawned tasks are not covered.
pub fn contain<F: Future>(work: F) -> impl Future<Output = Result<F::Output, PanicError>> {
    let mut work = Box::pin(work);
    poll_fn(move |context| {
        match catch_unwind(AssertUnwindSafe(|| inherit(true, || work.as_mut().poll(context)))) {
            Ok(poll) => poll.map(Ok),
            Err(panic) => {
                let message = panic.downcast_ref::<String>().map(String::as_str);
                let message = message.or_else(|| panic.downcast_ref::<&str>().copied());
                Poll::Ready(Err(PanicError(message.unwrap_or_default().to_owned())))
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn containment_is_scoped_to_future() {
        let job = contain(async {
            tokio::task::yield_now().await;
            assert!(!is_contained(), "on purpose");
        });
        let (job, sibling) = tokio::join!(job, async { is_contained() });
        assert_eq!(job, Err(PanicError("on purpose".to_owned())));
        assert!(!sibling && !is_contained());
    }
}
