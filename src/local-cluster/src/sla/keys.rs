//! Allocates the keys that probers write. Each key is a single-writer register.

use std::sync::{Mutex, MutexGuard, PoisonError};

use rand::{Rng, seq::IndexedRandom};

/// Default prefix of the probe keys.
pub(crate) const PREFIX: &str = "orrery-sla/";

/// A key without a write in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IdleKey {
    pub(crate) key: usize,
    /// The next value to write.
    pub(crate) counter: u64,
}

/// The keys of a run, numbered in creation order.
#[derive(Debug)]
pub(crate) struct Keys {
    run: String,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    count: usize,
    /// Idle keys of each region, least recently written first.
    idle: Vec<std::collections::VecDeque<IdleKey>>,
    /// Keys that have not been retired.
    active: Vec<usize>,
}

impl Keys {
    /// Creates an empty key set. Its keys start with `run` and a slash.
    fn new(run: &str, regions: usize) -> Keys {
        let idle = vec![std::collections::VecDeque::new(); regions];
        let state = State { count: 0, idle, active: Vec::new() };
        Keys { run: run.to_owned(), state: Mutex::new(state) }
    }

    /// Creates an empty key set under `prefix` that no other run uses.
    pub(crate) fn unique(prefix: &str, regions: usize) -> Keys {
        Keys::new(&format!("{prefix}{:016x}", rand::random::<u64>()), regions)
    }

    /// Returns the start and the end of the range that has all keys of this run, and no others.
    pub(crate) fn range(&self) -> (String, String) {
        (format!("{}/", self.run), format!("{}0", self.run))
    }

    pub(crate) fn name(&self, key: usize) -> String {
        format!("{}/{key:09}", self.run)
    }

    pub(crate) fn count(&self) -> usize {
        self.lock().count
    }

    /// Returns a key for a write from `region`. Creates new keys until the region has `pool` idle
    /// ones, then reuses the least recently written, so that writes rotate over many keys.
    pub(crate) fn take(&self, region: usize, pool: usize) -> IdleKey {
        let mut state = self.lock();
        let idle_count = state.idle.get(region).map_or(0, std::collections::VecDeque::len);
        if idle_count >= pool.max(1)
            && let Some(idle) = state.idle[region].pop_front()
        {
            return idle;
        }
        let key = state.count;
        state.count += 1;
        state.active.push(key);
        IdleKey { key, counter: 1 }
    }

    /// Releases a key after its write was acknowledged.
    pub(crate) fn release(&self, region: usize, written: IdleKey) {
        let next = IdleKey { counter: written.counter + 1, ..written };
        if let Some(idle) = self.lock().idle.get_mut(region) {
            idle.push_back(next);
        }
    }

    /// Retires a key permanently after a write with an unknown outcome.
    pub(crate) fn retire(&self, written: IdleKey) {
        self.lock().active.retain(|key| *key != written.key);
    }

    /// Returns a random key to read, or `None` if none is active.
    pub(crate) fn pick(&self, rng: &mut impl Rng) -> Option<usize> {
        self.lock().active.choose(rng).copied()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // The state is always consistent, so poisoning can be ignored.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_has_one_writer_at_a_time() {
        let keys = Keys::new("a", 2);
        let first = keys.take(0, 1);
        let second = keys.take(0, 1);
        assert_ne!(first.key, second.key);
        keys.release(0, first);
        assert_eq!(keys.take(1, 1).counter, 1, "regions do not share keys");
        assert_eq!(keys.take(0, 1), IdleKey { key: first.key, counter: 2 });
    }

    #[test]
    fn retired_key_is_never_reused() {
        let keys = Keys::new("a", 1);
        let written = keys.take(0, 1);
        keys.retire(written);
        assert_eq!(keys.pick(&mut rand::rng()), None);
        assert_ne!(keys.take(0, 1).key, written.key);
    }
}
