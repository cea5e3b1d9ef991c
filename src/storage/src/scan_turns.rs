//! A semaphore for the threads of scans, which bounds how many of them compete for the CPU.
//!
//! It differs from a plain one in two ways. A turn expires, because its thread may wait for a hung
//! disk. And short and long scans have a queue each, which alternate, so that neither kind can
//! starve the other.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard, PoisonError},
    thread::{self, Thread},
    time::{Duration, Instant},
};

/// The time after which a turn no longer counts. It is longer than a seek over many deleted rows.
const TURN_MAX: Duration = Duration::from_secs(1);

pub(super) struct Turns {
    count: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    next_id: u64,
    /// The ID and expiry of each turn in progress.
    running: Vec<(u64, Instant)>,
    /// The short and the long scans, oldest first. Only the next one watches for expiry.
    waiting: [VecDeque<Thread>; 2],
    /// The queue that had the latest turn.
    served: usize,
}

impl State {
    /// Returns the thread that gets the next turn.
    fn next(&self) -> Option<&Thread> {
        self.waiting[1 - self.served].front().or(self.waiting[self.served].front())
    }
}

/// The right to run, until it is dropped.
pub(super) struct Turn<'a> {
    turns: &'a Turns,
    id: u64,
}

impl Turns {
    /// Returns a semaphore for `count` turns at once.
    pub(super) fn new(count: usize) -> Turns {
        Turns { count, state: Mutex::default() }
    }

    /// Blocks until it is the turn of this thread.
    pub(super) fn wait(&self, is_long: bool) -> Turn<'_> {
        let mut state = self.state();
        let (thread, queue) = (thread::current(), usize::from(is_long));
        state.waiting[queue].push_back(thread.clone());
        loop {
            let now = Instant::now();
            state.running.retain(|(_, expiry)| *expiry > now);
            let is_next = state.next().is_some_and(|next| next.id() == thread.id());
            if is_next && state.running.len() < self.count {
                state.waiting[queue].pop_front();
                state.served = queue;
                state.next_id += 1;
                let id = state.next_id;
                state.running.push((id, now + TURN_MAX));
                wake_next(state);
                return Turn { turns: self, id };
            }
            drop(state);
            if is_next {
                thread::park_timeout(TURN_MAX);
            } else {
                thread::park();
            }
            state = self.state();
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut state = self.turns.state();
        state.running.retain(|(id, _)| *id != self.id);
        wake_next(state);
    }
}

/// Unlocks first: the woken thread may preempt this one.
fn wake_next(state: MutexGuard<'_, State>) {
    let next = state.next().cloned();
    drop(state);
    next.inspect(Thread::unpark);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_and_long_scans_alternate() {
        let (turns, order) = (&Turns::new(1), &Mutex::new(Vec::new()));
        let first = turns.wait(true);
        turns.state().running[0].1 += Duration::from_hours(1);
        thread::scope(|scope| {
            for (queued, is_long) in [true, true, true, false, false].into_iter().enumerate() {
                scope.spawn(move || {
                    let turn = turns.wait(is_long);
                    order.lock().unwrap().push((turn.id, queued));
                });
                while turns.state().waiting.iter().flatten().count() <= queued {
                    thread::yield_now();
                }
            }
            assert_eq!(*order.lock().unwrap(), []);
            drop(first);
        });
        order.lock().unwrap().sort_unstable();
        assert_eq!(*order.lock().unwrap(), [(2, 3), (3, 0), (4, 4), (5, 1), (6, 2)]);
        assert_eq!(turns.state().running, []);
    }

    #[test]
    fn turn_of_a_blocked_scan_expires() {
        let (turns, start) = (Turns::new(1), Instant::now());
        let blocked = turns.wait(false);
        let _next = turns.wait(false);
        assert!(start.elapsed() >= TURN_MAX);
        drop(blocked);
        assert_eq!(turns.state().running.len(), 1);
    }
}
