//! Round-trip time (RTT) estimation per peer, and the shared idle timeout.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::time::Instant;

use super::wire::quarter;
use crate::Ticks;

/// Number of samples kept: 15 s with etcd's defaults. Spikes, such as from a busy CPU or a large
/// message, age out before they affect the median.
const WINDOW: usize = 31;

/// Minimum samples for an estimate, since the first are taken during process startup.
const SAMPLES_MIN: usize = 7;

/// Number of latest samples that must all be high to show a lasting rise.
const SUSTAINED: usize = 16;

/// The lowest sample is remembered for one to two such periods.
const LOWEST_PERIOD: Duration = Duration::from_hours(1);

/// A sliding window of RTT samples for one peer. Clones share the window.
#[derive(Clone, Default)]
pub(super) struct RttWindow(Arc<Mutex<Samples>>);

#[derive(Default)]
struct Samples {
    recent: VecDeque<Duration>,
    /// The start and the lowest sample of the current period, then those of the previous one.
    lowest: [Option<(Instant, Duration)>; 2],
}

impl RttWindow {
    pub(super) fn record(&self, rtt: Duration) {
        // Ignore poisoning: the list is always valid.
        let Samples { recent, lowest } =
            &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if recent.len() == WINDOW {
            recent.pop_front();
        }
        recent.push_back(rtt);
        *lowest = match lowest[0].filter(|(start, _)| start.elapsed() < LOWEST_PERIOD) {
            Some((start, so_far)) => [Some((start, so_far.min(rtt))), lowest[1]],
            None => [Some((Instant::now(), rtt)), lowest[0]],
        };
    }

    /// Returns the lowest sample of the last hour or two.
    pub(super) fn lowest(&self) -> Option<Duration> {
        let lowest = self.0.lock().unwrap_or_else(PoisonError::into_inner).lowest;
        lowest.into_iter().flatten().map(|(_, rtt)| rtt).min()
    }

    /// Returns the lowest of the latest samples, or `None` if there are too few. A slow network
    /// delays every sample, whereas a busy CPU leaves some undelayed.
    pub(super) fn sustained(&self) -> Option<Duration> {
        let recent = &self.0.lock().unwrap_or_else(PoisonError::into_inner).recent;
        recent.iter().rev().take(SUSTAINED).min().copied().filter(|_| recent.len() >= SAMPLES_MIN)
    }

    /// Returns the median, or `None` if there are too few samples.
    pub(super) fn median(&self) -> Option<Duration> {
        let samples = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut sorted: Vec<Duration> = samples.recent.iter().copied().collect();
        drop(samples);
        sorted.sort();
        (sorted.len() >= SAMPLES_MIN).then(|| sorted[sorted.len() / 2])
    }
}

/// The idle timeout of connections. Updates are visible to all clones.
#[derive(Clone)]
pub(super) struct IdleTimeout {
    millis: Arc<AtomicU64>,
    pub(super) ticks: Ticks,
}

impl IdleTimeout {
    pub(super) fn new(timeout: Duration) -> IdleTimeout {
        let shared = IdleTimeout { millis: Arc::default(), ticks: Ticks::default() };
        shared.set(timeout);
        shared
    }

    pub(super) fn set(&self, timeout: Duration) {
        let millis = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        self.millis.store(millis, Ordering::Relaxed);
    }

    pub(super) fn get(&self) -> Duration {
        Duration::from_millis(self.millis.load(Ordering::Relaxed))
    }

    /// Returns when to check a connection again: after about a quarter of the timeout.
    pub(super) fn next_tick(&self) -> Instant {
        self.ticks.next(quarter(self.get()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_fast_sample_refutes_a_sustained_rise() {
        let window = RttWindow::default();
        window.record(Duration::from_millis(1));
        (1..SUSTAINED).for_each(|_| window.record(Duration::from_millis(300)));
        assert_eq!(window.sustained(), Some(Duration::from_millis(1)));
        window.record(Duration::from_millis(400));
        assert_eq!(window.sustained(), Some(Duration::from_millis(300)));
    }

    #[test]
    fn median_ignores_short_spikes() {
        let window = RttWindow::default();
        let record = |count, ms| (0..count).for_each(|_| window.record(Duration::from_millis(ms)));
        record(SAMPLES_MIN - 1, 500);
        assert_eq!(window.median(), None);
        record(WINDOW, 20);
        assert_eq!(window.median(), Some(Duration::from_millis(20)));
        record(WINDOW / 2, 900);
        assert_eq!(window.median(), Some(Duration::from_millis(20)));
        record(1, 900);
        assert_eq!(window.median(), Some(Duration::from_millis(900)), "sustained change");
    }
}
