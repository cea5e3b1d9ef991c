//! Keeps the tasks of clients from delaying Raft's, which run on the same threads.
//!
//! tokio limits how many operations a task performs in one poll, but not how long they take, and a
//! busy worker looks for I/O only after 61 polls. Hundreds of connections with large requests would
//! thus hold a heartbeat up for seconds, and cause an election.
//!
//! Each worker therefore gives client tasks [`BUDGET`] at a time. Once that is spent they wait in a
//! queue, oldest first, until the worker has looked for I/O and run its other tasks. A second
//! runtime for clients would need no queue, but every request would then change threads twice.

use std::{
    cell::Cell,
    collections::BTreeMap,
    future::poll_fn,
    pin::pin,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, Waker},
    time::{Duration, Instant},
};

/// The time that client tasks get between a worker's looks for I/O, and the length of one turn.
const BUDGET: Duration = Duration::from_millis(5);

/// The waiting tasks that are woken for one budget. More would push Raft's back in tokio's queue.
const WOKEN_MAX: usize = 48;

/// Orders the waiting tasks.
static NEXT_TICKET: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static WORKER: Arc<Worker> = Arc::default();
    /// When the running client task was polled.
    static TURN_START: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// The budget and the queue of one thread.
#[derive(Default)]
struct Worker {
    spent_nanos: AtomicU64,
    /// The waiting tasks by their tickets. `Some` while a task for [`Worker::refill`] exists.
    queue: Mutex<Option<BTreeMap<u64, Waker>>>,
}

/// Runs the task `work`, which serves a client, within the workers' budgets.
pub async fn take_turns<T>(work: impl Future<Output = T>) -> T {
    let (mut work, mut ticket) = (pin!(work), None);
    poll_fn(|cx| {
        WORKER.with(|worker| {
            if worker.spent_nanos.load(Relaxed) >= BUDGET.as_nanos() as u64 {
                let ticket = *ticket.get_or_insert_with(|| NEXT_TICKET.fetch_add(1, Relaxed));
                worker.enqueue(ticket, cx.waker());
                return Poll::Pending;
            }
            ticket = None;
            let start = Instant::now();
            TURN_START.set(Some(start));
            let outcome = work.as_mut().poll(cx);
            TURN_START.set(None);
            worker.spent_nanos.fetch_add(start.elapsed().as_nanos() as u64, Relaxed);
            outcome
        })
    })
    .await
}

/// Returns `Pending`, and asks for another turn, if the running task has used its turn up. A task
/// that works through many calls in one poll asks this between them.
pub(crate) fn poll_continue(cx: &Context<'_>) -> Poll<()> {
    if TURN_START.get().is_none_or(|start| start.elapsed() < BUDGET) {
        return Poll::Ready(());
    }
    cx.waker().wake_by_ref();
    Poll::Pending
}

impl Worker {
    fn enqueue(self: &Arc<Self>, ticket: u64, waker: &Waker) {
        let mut queue = self.queue();
        let needs_refill = queue.is_none();
        queue.get_or_insert_default().insert(ticket, waker.clone());
        drop(queue);
        if needs_refill {
            tokio::spawn(Arc::clone(self).refill());
        }
    }

    /// Renews the budget and wakes tasks, until none waits.
    async fn refill(self: Arc<Self>) {
        loop {
            // Returns only after the worker has looked for I/O.
            tokio::task::yield_now().await;
            self.spent_nanos.store(0, Relaxed);
            let mut queue = self.queue();
            let waiting = queue.get_or_insert_default();
            let mut woken = Vec::from_iter((0..WOKEN_MAX).map_while(|_| waiting.pop_first()));
            let is_done = queue.take_if(|waiting| waiting.is_empty()).is_some();
            drop(queue);
            // tokio first runs the task that was woken last.
            let oldest = woken.len().min(1);
            woken.rotate_left(oldest);
            woken.into_iter().for_each(|(_, waker)| waker.wake());
            if is_done {
                return;
            }
        }
    }

    fn queue(&self) -> MutexGuard<'_, Option<BTreeMap<u64, Waker>>> {
        self.queue.lock().expect("lock is not poisoned")
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::atomic::AtomicUsize, thread};

    use tokio::{task::JoinSet, time::sleep};

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn busy_clients_delay_a_timer_by_few_turns_and_all_get_theirs() {
        const CLIENTS: usize = 100;
        let turns = Arc::new(AtomicUsize::new(0));
        let mut clients = JoinSet::new();
        for _ in 0..CLIENTS {
            let (turns, mut own) = (turns.clone(), Vec::new());
            clients.spawn(take_turns(poll_fn(move |cx| {
                thread::sleep(BUDGET);
                own.push(turns.fetch_add(1, Relaxed));
                cx.waker().wake_by_ref();
                if own.len() == 2 { Poll::Ready(own[0]) } else { Poll::Pending }
            })));
        }
        let timer = tokio::spawn(async move {
            let mut turns_max = 0;
            for _ in 0..10 {
                let before = turns.load(Relaxed);
                sleep(Duration::from_millis(1)).await;
                turns_max = turns_max.max(turns.load(Relaxed) - before);
            }
            turns_max
        });
        // tokio alone would run 61.
        let turns_max = timer.await.unwrap();
        assert!(turns_max <= 5, "{turns_max}");
        let last_first_turn = clients.join_all().await.into_iter().max().unwrap();
        assert!(last_first_turn < CLIENTS + CLIENTS / 4, "{last_first_turn}");
    }
}
