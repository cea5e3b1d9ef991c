//! Durations measured from samples. `now` is always the time for which the monitor has run.

use std::time::Duration;

/// A maximum is remembered for 1 to 2 windows.
const WINDOW: Duration = Duration::from_secs(5);

/// The hold-down doubles at most this often: from 3 s to 192 s.
const DOUBLINGS_MAX: u32 = 6;

/// Time without a fault after which earlier faults are forgotten.
const FORGET_AFTER: Duration = Duration::from_mins(10);

/// Measures for how long successive samples have had the same value.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Timer {
    /// The value, and when it was first seen.
    first: Option<(u64, Duration)>,
    age: Duration,
}

impl Timer {
    /// Takes the identity of the pending work, or `None` if there is none.
    pub(super) fn observe(&mut self, now: Duration, pending: Option<u64>) {
        if self.first.map(|(value, _)| value) != pending {
            self.first = pending.map(|value| (value, now));
        }
        self.age = self.first.map_or(Duration::ZERO, |(_, since)| now - since);
    }

    /// Takes a sample of a condition.
    pub(super) fn observe_if(&mut self, now: Duration, holds: bool) {
        self.observe(now, holds.then_some(0));
    }

    pub(super) fn is_running(&self) -> bool {
        self.first.is_some()
    }

    /// Returns the age at the last sample, or zero if nothing was pending.
    pub(super) fn age(&self) -> Duration {
        self.age
    }
}

/// The largest value of the last seconds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RecentMax {
    window_start: Duration,
    current: Duration,
    previous: Duration,
}

impl RecentMax {
    pub(super) fn observe(&mut self, now: Duration, value: Duration) {
        if now - self.window_start >= WINDOW {
            self.window_start = now;
            self.previous = std::mem::take(&mut self.current);
        }
        self.current = self.current.max(value);
    }

    pub(super) fn get(&self) -> Duration {
        self.current.max(self.previous)
    }
}

/// Measures how long this member takes to apply what a peer has already applied.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Lag {
    /// An index that a peer has applied and this member has not, and when that was first seen.
    target: Option<(u64, Duration)>,
    lag: Duration,
}

impl Lag {
    pub(super) fn observe(&mut self, now: Duration, applied: u64, peer_applied: u64) {
        match self.target {
            _ if applied >= peer_applied => *self = Lag::default(),
            Some((index, since)) if applied < index => self.lag = self.lag.max(now - since),
            reached => {
                self.lag = reached.map_or(Duration::ZERO, |(_, since)| now - since);
                self.target = Some((peer_applied, now));
            }
        }
    }

    pub(super) fn get(&self) -> Duration {
        self.lag
    }
}

/// Keeps leadership from returning to a member too soon. Each relapse doubles the wait.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HoldDown {
    faults: u32,
    last_fault: Duration,
}

impl HoldDown {
    /// Records that the member is faulty now. Samples less than `gap` apart are the same fault.
    pub(super) fn record_fault(&mut self, now: Duration, gap: Duration) {
        let healthy_for = now - self.last_fault;
        if self.faults == 0 || healthy_for >= FORGET_AFTER {
            self.faults = 1;
        } else if healthy_for >= gap {
            self.faults = self.faults.saturating_add(1);
        }
        self.last_fault = now;
    }

    /// Returns whether the member must still wait. `first` is the wait after a single fault.
    pub(super) fn is_active(&self, now: Duration, first: Duration) -> bool {
        let Some(relapses) = self.faults.checked_sub(1) else { return false };
        now - self.last_fault < first * (1 << relapses.min(DOUBLINGS_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn hold_down_doubles_with_each_relapse() {
        #[track_caller]
        fn check(faults: &[u32], expected_secs: u32) {
            let mut hold_down = HoldDown::default();
            faults.iter().for_each(|at| hold_down.record_fault(SECOND * *at, SECOND * 2));
            let last = faults.last().copied().unwrap_or(0);
            let wait = (0..).find(|wait| !hold_down.is_active(SECOND * (last + wait), SECOND * 3));
            assert_eq!(wait, Some(expected_secs));
        }
        check(&[], 0);
        check(&[1, 2, 3], 3);
        check(&[1, 10], 6);
        check(&[1, 10, 20], 12);
        check(&[1, 10, 20, 30, 40, 50, 60, 70, 80], 192);
        check(&[1, 10, 20, 700], 3);
    }

    #[test]
    fn lag_persists_while_member_trails_at_full_speed() {
        let mut lag = Lag::default();
        for second in 0..20 {
            lag.observe(SECOND * second, second.into(), u64::from(second) + 4);
            assert_eq!(lag.get(), SECOND * second.min(4));
        }
        lag.observe(SECOND * 20, 24, 24);
        assert_eq!(lag.get(), Duration::ZERO);
    }
}
