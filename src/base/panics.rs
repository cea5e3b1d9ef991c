//! Containing the panics of background jobs.
//!
//! A panic aborts the process (`telemetry.rs`), unless its thread is running contained work. Such
//! work must change replicated state only by proposing commands. If it panics while it holds a
//! lock of the core, that lock is poisoned, and its next user aborts the process.

use std::{
    cell::Cell,
    future::poll_fn,
    panic::{AssertUnwindSafe, catch_unwind},
    task::Poll,
};

thread_local! {
    static IS_CONTAINED: Cell<bool> = const { Cell::new(false) };
}

/// The message of a panic that was contained.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("internal error (panic): {0}")]
pub struct Panicked(String);

/// Whether a panic on this thread would be caught now.
pub fn is_contained() -> bool {
    IS_CONTAINED.get()
}

/// Runs work for a caller on another thread, to which its panic is passed on. `is_contained` is
/// the caller's [`is_contained`].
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

/// Runs a future, and turns its panic into an error. Tasks that it spawns are not covered.
pub fn contain<F: Future>(work: F) -> impl Future<Output = Result<F::Output, Panicked>> {
    let mut work = Box::pin(work);
    poll_fn(move |context| {
        match catch_unwind(AssertUnwindSafe(|| inherit(true, || work.as_mut().poll(context)))) {
            Ok(polled) => polled.map(Ok),
            Err(panic) => {
                let text = panic.downcast_ref::<String>().map(String::as_str);
                let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
                Poll::Ready(Err(Panicked(text.unwrap_or_default().to_owned())))
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_contained_future_is_contained() {
        let job = contain(async {
            tokio::task::yield_now().await;
            assert!(!is_contained(), "on purpose");
        });
        let (job, beside) = tokio::join!(job, async { is_contained() });
        assert_eq!(job, Err(Panicked("on purpose".to_owned())));
        assert!(!beside && !is_contained());
    }
}
