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
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use hyper::rt::Executor;

use crate::turns;

/// Time slice for running RPCs before their responses are written.
const TIME_SLICE: Duration = Duration::from_millis(1);

/// The hyper executor, which queues the RPCs that a connection starts.
#[derive(Clone, Default)]
pub(super) struct Spawner(Arc<Mutex<Vec<Call>>>);

/// An RPC, which waits once its connection's turn is over.
struct Call(BoxFuture<'static, ()>);

impl Future for Call {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        ready!(turns::poll_continue(cx));
        self.0.as_mut().poll(cx)
    }
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Spawner {
    fn execute(&self, call: F) {
        // Confine a panic to this RPC, as a task would. The panic hook has already reported it.
        let call = Box::pin(AssertUnwindSafe(call).catch_unwind().map(drop));
        self.0.lock().expect(POISONED).push(Call(call));
    }
}

const POISONED: &str = "lock poisoned";

/// The in-flight RPCs of a connection, which are dropped with it.
pub(super) struct InlineExecutor {
    spawner: Spawner,
    in_flight: FuturesUnordered<Call>,
    time_slice: Duration,
}

impl InlineExecutor {
    pub(super) fn new(spawner: Spawner) -> InlineExecutor {
        InlineExecutor { spawner, in_flight: FuturesUnordered::new(), time_slice: TIME_SLICE }
    }

    /// Drives the connection and its RPCs until the connection closes.
    ///
    /// RPCs are polled first, because a connection with much to write exhausts tokio's cooperative
    /// budget for the task.
    pub(super) async fn run<C: Future>(&mut self, mut connection: Pin<&mut C>) -> C::Output {
        std::future::poll_fn(|cx| {
            loop {
                let preempted = self.poll_slice(cx);
                if let Poll::Ready(outcome) = connection.as_mut().poll(cx) {
                    return Poll::Ready(outcome);
                }
                if !self.take_started() && !preempted {
                    return Poll::Pending;
                }
                ready!(turns::poll_continue(cx));
            }
        })
        .await
    }

    /// Moves newly started RPCs into the in-flight set. Returns whether there were any.
    fn take_started(&mut self) -> bool {
        let mut queue = self.spawner.0.lock().expect(POISONED);
        let any = !queue.is_empty();
        self.in_flight.extend(queue.drain(..));
        any
    }

    /// Polls the ready RPCs for one time slice. Returns whether the slice ran out.
    fn poll_slice(&mut self, cx: &mut Context<'_>) -> bool {
        let start = Instant::now();
        while let Poll::Ready(Some(())) = self.in_flight.poll_next_unpin(cx) {
            if start.elapsed() > self.time_slice {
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
        spawner: &Spawner,
        mut calls: Vec<F>,
        polled: &AtomicUsize,
    ) -> impl Future<Output = ()> {
        std::future::poll_fn(move |_| {
            polled.fetch_add(1, Ordering::Relaxed);
            calls.drain(..).for_each(|call| spawner.execute(call));
            Poll::Pending
        })
    }

    fn poll(future: Pin<&mut impl Future>) -> bool {
        future.poll(&mut Context::from_waker(noop_waker_ref())).is_ready()
    }

    #[test]
    fn ready_responses_share_one_poll() {
        let (spawner, polled) = (Spawner::default(), AtomicUsize::new(0));
        let (applied, _) = broadcast::channel::<()>(1);
        let calls = (0..16).map(|_| applied.subscribe()).map(|mut applied| async move {
            applied.recv().await.unwrap();
        });
        let connection = connection(&spawner, calls.collect(), &polled);
        let mut calls = InlineExecutor::new(spawner.clone());
        // A busy machine could preempt this thread for longer than a slice.
        calls.time_slice = Duration::MAX;
        {
            let connection = std::pin::pin!(connection);
            let mut running = std::pin::pin!(calls.run(connection));
            assert!(!poll(running.as_mut()));
            assert_eq!(polled.load(Ordering::Relaxed), 2, "no response is ready");
            applied.send(()).unwrap();
            assert!(!poll(running.as_mut()));
        }
        assert!(calls.in_flight.is_empty());
        assert_eq!(polled.load(Ordering::Relaxed), 3, "one poll for 16 responses");
    }

    #[tokio::test]
    async fn one_poll_ends_after_a_turn_however_many_rpcs_are_ready() {
        let (spawner, polled) = (Spawner::default(), AtomicUsize::new(0));
        let started = Arc::new(AtomicUsize::new(0));
        let calls = (0..100).map(|_| started.clone()).map(|started| async move {
            started.fetch_add(1, Ordering::Relaxed);
            std::thread::sleep(TIME_SLICE);
            std::future::pending::<()>().await;
        });
        let connection = std::pin::pin!(connection(&spawner, calls.collect(), &polled));
        let mut calls = InlineExecutor::new(spawner.clone());
        assert!(!poll(std::pin::pin!(turns::take_turns(calls.run(connection)))));
        assert!(started.load(Ordering::Relaxed) <= 5);
    }

    #[test]
    fn panic_affects_only_one_rpc() {
        let (spawner, polled) = (Spawner::default(), AtomicUsize::new(0));
        let done = Arc::new(AtomicUsize::new(0));
        let calls = (0..3).map(|number| {
            let done = done.clone();
            async move {
                assert_ne!(number, 1, "intentional panic");
                done.fetch_add(1, Ordering::Relaxed);
            }
        });
        let connection = connection(&spawner, calls.collect(), &polled);
        let mut calls = InlineExecutor::new(spawner.clone());
        let connection = std::pin::pin!(connection);
        assert!(!poll(std::pin::pin!(calls.run(connection))));
        assert_eq!(done.load(Ordering::Relaxed), 2);
    }

    #[test]
    fn slow_rpcs_do_not_delay_writes() {
        let (spawner, polled) = (Spawner::default(), AtomicUsize::new(0));
        let calls = (0..3).map(|_| async { std::thread::sleep(2 * TIME_SLICE) });
        let connection = connection(&spawner, calls.collect(), &polled);
        let mut calls = InlineExecutor::new(spawner.clone());
        let connection = std::pin::pin!(connection);
        assert!(!poll(std::pin::pin!(calls.run(connection))));
        assert!(polled.load(Ordering::Relaxed) >= 4, "polled after each RPC");
    }
}
