//! Round-trip time (RTT) estimation per peer, and the shared idle timeout.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

/// Number of samples kept: 15 s with etcd's defaults. Spikes, such as from a busy CPU or a large
/// message, age out before they affect the median.
const KEPT: usize = 31;

/// Minimum samples for an estimate, since the first are taken during process startup.
const FEWEST: usize = 7;

/// A sliding window of RTT samples for one peer. Clones share the window.
#[derive(Clone, Default)]
pub(super) struct RoundTrips(Arc<Mutex<VecDeque<Duration>>>);

impl RoundTrips {
    pub(super) fn note(&self, took: Duration) {
        // Ignore poisoning: the list is always valid.
        let mut newest = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if newest.len() == KEPT {
            newest.pop_front();
        }
        newest.push_back(took);
    }

    /// Returns the median, or `None` if there are too few samples.
    pub(super) fn usual(&self) -> Option<Duration> {
        let newest = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut sorted: Vec<Duration> = newest.iter().copied().collect();
        drop(newest);
        sorted.sort();
        (sorted.len() >= FEWEST).then(|| sorted[sorted.len() / 2])
    }
}

/// The idle timeout of connections. Updates are visible to all clones.
#[derive(Clone)]
pub(super) struct Patience(Arc<AtomicU64>);

impl Patience {
    pub(super) fn new(patience: Duration) -> Patience {
        let shared = Patience(Arc::default());
        shared.set(patience);
        shared
    }

    pub(super) fn set(&self, patience: Duration) {
        let millis = u64::try_from(patience.as_millis()).unwrap_or(u64::MAX);
        self.0.store(millis, Ordering::Relaxed);
    }

    pub(super) fn get(&self) -> Duration {
        Duration::from_millis(self.0.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_slow_ones_change_nothing() {
        let trips = RoundTrips::default();
        let note = |count, ms| (0..count).for_each(|_| trips.note(Duration::from_millis(ms)));
        note(FEWEST - 1, 500);
        assert_eq!(trips.usual(), None);
        note(KEPT, 20);
        assert_eq!(trips.usual(), Some(Duration::from_millis(20)));
        note(KEPT / 2, 900);
        assert_eq!(trips.usual(), Some(Duration::from_millis(20)));
        note(1, 900);
        assert_eq!(trips.usual(), Some(Duration::from_millis(900)), "sustained change");
    }
}
