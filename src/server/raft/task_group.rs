//! Runs the tasks of Raft and the peer transport one at a time, inside a single tokio task.
//!
//! A write passes through about ten tasks per member. As tokio tasks, most of them would wake
//! another worker thread. Within a group, a wake-up only appends to a queue.
//! The log writer also runs the tasks that its fsync wakes ([`TaskGroup::run_woken`]):
//!
//! ```text
//! worker thread   socket -> append stream -> openraft's core -> log queue
//! log thread      fsync -> openraft's core -> append stream -> socket
//! ```
//!
//! Invariants:
//!
//! 1. At most one thread runs the group, and it polls tasks in the order of their wake-ups.
//! 2. While a task is ready, a thread is running the group or the driver has been woken.
//! 3. A turn is bounded, so the group starves neither other tokio tasks nor the log writer.
//! 4. Tasks must not block or compute for long, because heartbeats wait behind them.
//! 5. All tasks are dropped with the driver, and so before the runtime's timers and sockets.

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

use futures::future::BoxFuture;
use tokio::{runtime::Handle, task::coop};

/// Maximum polls per turn. tokio's cooperative budget usually ends a turn earlier.
const TURN_POLLS_MAX: usize = 128;

tokio::task_local! {
    static CURRENT: TaskGroup;
}

/// Handle to a group of tasks. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct TaskGroup(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    phase: Phase,
    ready: VecDeque<Arc<Task>>,
    /// All unfinished tasks.
    tasks: BTreeMap<u64, Arc<Task>>,
    next_id: u64,
    /// The driver's waker and runtime, once it has been polled.
    driver: Option<(Waker, Handle)>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    /// There are no tasks and no driver.
    #[default]
    Empty,
    /// No task is ready.
    Idle,
    /// The driver has been woken.
    Scheduled,
    Running,
    /// The runtime has shut down.
    Closed,
}

struct Task {
    id: u64,
    group: TaskGroup,
    is_ready: AtomicBool,
    /// `None` once finished or dropped.
    future: Mutex<Option<BoxFuture<'static, ()>>>,
}

/// The tokio task that runs a group until it is empty. `None` afterwards.
struct Driver(Option<TaskGroup>);

impl TaskGroup {
    /// Returns the group that is running or was entered.
    pub(super) fn current() -> Option<TaskGroup> {
        CURRENT.try_with(TaskGroup::clone).ok()
    }

    /// Makes this the current group during `work`.
    pub(super) fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(self.clone(), work)
    }

    /// Makes this the current group while `future` is polled.
    pub(super) fn scope<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(self.clone(), future)
    }

    /// Adds a detached task. Must be called within a tokio runtime.
    pub(crate) fn spawn(&self, future: impl Future<Output: Send> + Send + 'static) {
        self.spawn_boxed(Box::pin(futures::FutureExt::map(future, drop)));
    }

    fn spawn_boxed(&self, future: BoxFuture<'static, ()>) {
        let mut state = lock(&self.0);
        if state.phase == Phase::Closed {
            return;
        }
        state.next_id += 1;
        let (id, future) = (state.next_id, Mutex::new(Some(future)));
        let task = Arc::new(Task { id, group: self.clone(), is_ready: false.into(), future });
        state.tasks.insert(id, task.clone());
        let is_first = state.transition(Phase::Empty, Phase::Scheduled);
        drop(state);
        task.wake();
        if is_first {
            tokio::spawn(Driver(Some(self.clone())));
        }
    }

    /// Calls `wake`. If the group was idle, runs the woken tasks on this thread, which saves waking
    /// a worker. The caller must hold no lock that a task may take.
    pub(super) fn run_woken(&self, wake: impl FnOnce()) {
        let runtime = {
            let mut state = lock(&self.0);
            let is_claimed = state.transition(Phase::Idle, Phase::Running);
            state.driver.as_ref().filter(|_| is_claimed).map(|(_, runtime)| runtime.clone())
        };
        wake();
        match runtime {
            None => (),
            Some(_) if Handle::try_current().is_ok() => self.run_turn(),
            // Provides timers, sockets and a cooperative budget.
            Some(runtime) => runtime.block_on(async { self.run_turn() }),
        }
    }

    /// Polls ready tasks. The caller has set the phase to `Running`.
    fn run_turn(&self) {
        self.enter(|| {
            for _ in (0..TURN_POLLS_MAX).take_while(|_| coop::has_budget_remaining()) {
                let Some(task) = lock(&self.0).ready.pop_front() else { break };
                task.poll();
            }
        });
        let mut state = lock(&self.0);
        state.transition(Phase::Running, Phase::Idle);
        if !state.ready.is_empty() || state.tasks.is_empty() {
            schedule(state);
        }
    }
}

impl State {
    /// Changes the phase if it is `from`, and returns whether it was.
    fn transition(&mut self, from: Phase, to: Phase) -> bool {
        let matches = self.phase == from;
        if matches {
            self.phase = to;
        }
        matches
    }
}

/// Wakes the driver of an idle group, after unlocking it.
fn schedule(mut state: MutexGuard<'_, State>) {
    if state.transition(Phase::Idle, Phase::Scheduled)
        && let Some(waker) = state.driver.as_ref().map(|(waker, _)| waker.clone())
    {
        drop(state);
        waker.wake();
    }
}

/// Ignores poisoning, so that the remaining tasks can be dropped after a panic.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Task {
    fn poll(self: Arc<Self>) {
        // A swap, to see the writes of wakers that found the task already queued.
        self.is_ready.swap(false, Ordering::AcqRel);
        let (waker, mut slot) = (Waker::from(self.clone()), lock(&self.future));
        if let Some(future) = slot.as_mut()
            && future.as_mut().poll(&mut Context::from_waker(&waker)).is_ready()
        {
            *slot = None;
            lock(&self.group.0).tasks.remove(&self.id);
        }
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.is_ready.swap(true, Ordering::AcqRel) {
            return;
        }
        let mut state = lock(&self.group.0);
        if !matches!(state.phase, Phase::Empty | Phase::Closed) {
            state.ready.push_back(self.clone());
            schedule(state);
        }
    }
}

impl Future for Driver {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let Some(group) = &self.0 else { return Poll::Ready(()) };
        let mut state = lock(&group.0);
        if !state.transition(Phase::Scheduled, Phase::Running) {
            return Poll::Pending;
        }
        if state.tasks.is_empty() {
            *state = State::default();
            drop(state);
            self.0 = None;
            return Poll::Ready(());
        }
        state.driver.get_or_insert_with(|| (context.waker().clone(), Handle::current()));
        drop(state);
        group.run_turn();
        Poll::Pending
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        let Some(group) = &self.0 else { return };
        let closed = State { phase: Phase::Closed, ..State::default() };
        let state = mem::replace(&mut *lock(&group.0), closed);
        for task in state.tasks.values() {
            // Waits for a poll on another thread.
            *lock(&task.future) = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{future::pending, thread, time::Duration};

    use tokio::{
        runtime::{Builder, Runtime},
        sync::{mpsc, oneshot},
        task::yield_now,
        time::sleep,
    };

    use super::*;

    #[tokio::test]
    async fn restarts_after_last_task() {
        let group = TaskGroup::default();
        for _ in 0..3 {
            let (tx, rx) = oneshot::channel();
            group.spawn(async { TaskGroup::current().unwrap().spawn(async { tx.send(()) }) });
            rx.await.unwrap();
            yield_now().await;
            assert_eq!(Handle::current().metrics().num_alive_tasks(), 0);
        }
    }

    #[tokio::test]
    async fn busy_tasks_starve_nothing() {
        let (group, (tx, rx)) = (TaskGroup::default(), oneshot::channel());
        group.spawn(async {
            loop {
                coop::consume_budget().await;
            }
        });
        group.spawn(std::future::poll_fn(|context| {
            context.waker().wake_by_ref();
            Poll::<()>::Pending
        }));
        group.spawn(async {
            sleep(Duration::from_millis(1)).await;
            tx.send(())
        });
        rx.await.unwrap();
    }

    #[test]
    fn waking_thread_runs_idle_group() {
        let runtime = Builder::new_current_thread().enable_time().build().unwrap();
        let (group, (wake, woken)) = (TaskGroup::default(), oneshot::channel());
        let (tx, mut steps) = mpsc::channel(2);
        runtime.block_on(async {
            group.spawn(async move {
                woken.await.unwrap();
                tx.try_send("woken").unwrap();
                sleep(Duration::from_millis(1)).await;
                tx.try_send("slept").unwrap();
            });
            yield_now().await;
        });
        group.run_woken(|| wake.send(()).unwrap());
        assert_eq!(steps.try_recv(), Ok("woken"));
        assert_eq!(runtime.block_on(steps.recv()), Some("slept"));
    }

    #[test]
    fn concurrent_wake_ups_are_not_lost() {
        let (runtime, group) = (Runtime::new().unwrap(), &TaskGroup::default());
        let _context = runtime.enter();
        thread::scope(|scope| {
            for _ in 0..4 {
                let (requests, mut rx) = mpsc::channel(2);
                let (tx, replies) = std::sync::mpsc::channel();
                group.spawn(async move {
                    while let Some(i) = rx.recv().await {
                        tx.send(i).unwrap();
                    }
                });
                scope.spawn(move || {
                    for i in 0..5000 {
                        let send = || requests.try_send(i).unwrap();
                        if i % 3 == 0 {
                            send()
                        } else {
                            group.run_woken(send)
                        }
                        assert_eq!(replies.recv_timeout(Duration::from_secs(30)), Ok(i));
                    }
                });
            }
        });
    }

    #[test]
    fn runtime_shutdown_drops_tasks() {
        let (runtime, group, alive) = (Runtime::new().unwrap(), TaskGroup::default(), Arc::new(()));
        let hold = |held: (TaskGroup, Arc<()>)| async move {
            pending::<()>().await;
            drop(held);
        };
        runtime.block_on(async { group.spawn(hold((group.clone(), alive.clone()))) });
        drop(runtime);
        group.spawn(hold((group.clone(), alive.clone())));
        assert_eq!(Arc::strong_count(&alive), 1);
    }
}
