//! An executor that runs the RPCs of an HTTP/2 connection inside the connection's task.
//!
//! As separate tasks, each RPC would wake the connection and have its response written alone. In
//! one task, all ready responses are written together: 16 clients on a connection cost 1 system
//! call instead of 16, and that call dominates the cost of a small response. Handlers must offload
//! long work to other threads.

use std::{
    panic::AssertUnwindSafe,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll},
    time::{Duration, Instant},
};

use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use hyper::rt::Executor;

/// Time slice for running RPCs before their responses are written.
const TURN: Duration = Duration::from_millis(1);

/// The hyper executor, which queues the RPCs that a connection starts.
#[derive(Clone, Default)]
pub(super) struct Started(Arc<Mutex<Vec<BoxFuture<'static, ()>>>>);

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Started {
    fn execute(&self, call: F) {
        // Confine a panic to this RPC, as a task would. The panic hook has already reported it.
        let call = AssertUnwindSafe(call).catch_unwind().map(drop);
        self.0.lock().expect(UNPOISONED).push(call.boxed());
    }
}

const UNPOISONED: &str = "lock poisoned";

/// The in-flight RPCs of a connection, which are dropped with it.
pub(super) struct Calls {
    started: Started,
    under_way: FuturesUnordered<BoxFuture<'static, ()>>,
}

impl Calls {
    pub(super) fn new(started: Started) -> Calls {
        Calls { started, under_way: FuturesUnordered::new() }
    }

    /// Drives the connection and its RPCs until the connection closes.
    ///
    /// RPCs are polled first, because a connection with much to write exhausts tokio's cooperative
    /// budget for the task.
    pub(super) async fn with<C: Future>(&mut self, mut connection: Pin<&mut C>) -> C::Output {
        std::future::poll_fn(|context| {
            loop {
                let some_wait = self.turn(context);
                if let Poll::Ready(outcome) = connection.as_mut().poll(context) {
                    return Poll::Ready(outcome);
                }
                if !self.take_started() && !some_wait {
                    return Poll::Pending;
                }
            }
        })
        .await
    }

    /// Moves newly started RPCs into the in-flight set. Returns whether there were any.
    fn take_started(&mut self) -> bool {
        let mut started = self.started.0.lock().expect(UNPOISONED);
        let are_some = !started.is_empty();
        self.under_way.extend(started.drain(..));
        are_some
    }

    /// Polls the ready RPCs for one time slice. Returns whether the slice ran out.
    fn turn(&mut self, context: &mut Context<'_>) -> bool {
        let began = Instant::now();
        while let Poll::Ready(Some(())) = self.under_way.poll_next_unpin(context) {
            if began.elapsed() > TURN {
                return true;
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::task::noop_waker_ref;
    use tokio::sync::broadcast;

    use super::*;

    /// A mock connection that counts its polls, and starts `calls` on the first.
    fn connection<F: Future<Output = ()> + Send + 'static>(
        started: &Started,
        mut calls: Vec<F>,
        polled: &AtomicUsize,
    ) -> impl Future<Output = ()> {
        std::future::poll_fn(move |_| {
            polled.fetch_add(1, Ordering::Relaxed);
            calls.drain(..).for_each(|call| started.execute(call));
            Poll::Pending
        })
    }

    fn poll(future: Pin<&mut impl Future>) -> bool {
        future.poll(&mut Context::from_waker(noop_waker_ref())).is_ready()
    }

    #[test]
    fn what_is_answered_at_once_is_written_at_once() {
        let (started, polled) = (Started::default(), AtomicUsize::new(0));
        let (applied, _) = broadcast::channel::<()>(1);
        let calls = (0..16).map(|_| applied.subscribe()).map(|mut applied| async move {
            applied.recv().await.unwrap();
        });
        let connection = connection(&started, calls.collect(), &polled);
        let mut calls = Calls::new(started.clone());
        {
            let connection = std::pin::pin!(connection);
            let mut both = std::pin::pin!(calls.with(connection));
            assert!(!poll(both.as_mut()));
            assert_eq!(polled.load(Ordering::Relaxed), 2, "no response is ready");
            applied.send(()).unwrap();
            assert!(!poll(both.as_mut()));
        }
        assert!(calls.under_way.is_empty());
        assert_eq!(polled.load(Ordering::Relaxed), 3, "one poll for 16 responses");
    }

    #[test]
    fn a_call_that_panics_ends_alone() {
        let (started, polled) = (Started::default(), AtomicUsize::new(0));
        let ended = Arc::new(AtomicUsize::new(0));
        let calls = (0..3).map(|number| {
            let ended = ended.clone();
            async move {
                assert_ne!(number, 1, "intentional panic");
                ended.fetch_add(1, Ordering::Relaxed);
            }
        });
        let connection = connection(&started, calls.collect(), &polled);
        let mut calls = Calls::new(started.clone());
        let connection = std::pin::pin!(connection);
        assert!(!poll(std::pin::pin!(calls.with(connection))));
        assert_eq!(ended.load(Ordering::Relaxed), 2);
    }

    #[test]
    fn answers_are_not_kept_back_by_calls_that_take_long() {
        let (started, polled) = (Started::default(), AtomicUsize::new(0));
        let calls = (0..3).map(|_| async { std::thread::sleep(2 * TURN) });
        let connection = connection(&started, calls.collect(), &polled);
        let mut calls = Calls::new(started.clone());
        let connection = std::pin::pin!(connection);
        assert!(!poll(std::pin::pin!(calls.with(connection))));
        assert!(polled.load(Ordering::Relaxed) >= 4, "polled after each RPC");
    }
}
