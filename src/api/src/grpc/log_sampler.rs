//! Samples the log lines of slow requests, as etcd's logger does.
//!
//! Under overload every request is slow. A line for each would take a tenth of the CPU time, and
//! so prolong the overload.

use std::{
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

/// Lines per period that are all logged. Of the later ones, one in this many is.
const LINES: u64 = 100;

const PERIOD: Duration = Duration::from_secs(1);

/// Counts the lines with one message: the start of the current period, and the lines since.
pub(super) struct LogSampler(Mutex<Option<(Instant, u64)>>);

impl LogSampler {
    pub(super) const fn new() -> LogSampler {
        LogSampler(Mutex::new(None))
    }

    /// Counts a line, and returns whether to log it.
    pub(super) fn admits(&self, now: Instant) -> bool {
        let mut period = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        period.take_if(|(start, _)| now.duration_since(*start) >= PERIOD);
        let (_, lines) = period.get_or_insert((now, 0));
        *lines += 1;
        *lines <= LINES || lines.is_multiple_of(LINES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admits_first_hundred_lines_of_each_second_and_then_every_hundredth() {
        let (sampler, start) = (LogSampler::new(), Instant::now());
        let admitted = |at| Vec::from_iter((1..=350).filter(|_| sampler.admits(at)));
        let expected = Vec::from_iter((1..=100).chain([200, 300]));
        assert_eq!(admitted(start), expected);
        assert_eq!(admitted(start + PERIOD / 2), [50, 150, 250, 350]);
        assert_eq!(admitted(start + PERIOD), expected);
    }
}
