//! This member's clock, and the faults that keep it from being used.

use std::sync::{Arc, Mutex};

use orrery_clocks::{Clocks, Micros};

use super::{MILLISECOND, SECOND, cross_check::Verdict, lock};
use orrery_proto::{peer::ClockReading, read_mode::ReadMode};

/// The smallest step that is detected.
const STEP_MIN: Micros = MILLISECOND / 2;

/// The shortest suspension that is reported as one, and not as a step.
const SUSPENSION_MIN: Micros = 50 * MILLISECOND;

/// Time after a jump for the voters to compare their clocks again. Longer than any lease.
const HOLD_DOWN: Micros = 10 * SECOND;

/// A verdict expires, because the task that renews it may not be running.
const VERDICT_LIFETIME: Micros = 2 * SECOND;

/// Reads wait for up to twice the bound, so a larger one saves nothing.
pub(super) const ERROR_MAX: Micros = 50 * MILLISECOND;

/// The daemon's bound is raised by one part in this many of its age, taken as a second more.
const ERROR_GROWTH: Micros = 2000;

/// Why a member falls back to the read index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Fallback {
    #[error("its clock has stepped")]
    Stepped,
    #[error("its machine was suspended")]
    Suspended,
    #[error(
        "its clock's error bound is unknown: it has no --clock-error-bound, and no local chronyd \
         has measured the clock against an NTP server since its last step"
    )]
    BoundUnknown,
    #[error("its clock's error bound exceeds {} ms", ERROR_MAX / MILLISECOND)]
    BoundTooLarge,
    #[error("its clock and a voter's differ by more than their error bounds")]
    OffsetExceeded,
    #[error("its clock and a voter's run at different rates")]
    RateExceeded,
    #[error("no majority of the voters has confirmed its clock")]
    Unconfirmed,
    #[error("closed timestamps do not arrive in time, because of the leader's clock or a delay")]
    NotClosed,
}

/// Clocks that are checked for jumps at every reading.
pub(super) struct CheckedClock {
    clocks: Arc<dyn Clocks>,
    /// `--clock-error-bound`, if it is set.
    configured_bound: Option<Micros>,
    state: Mutex<State>,
}

struct State {
    epoch: u64,
    /// Bounds on the wall clock minus the monotonic clock, which is constant between jumps.
    offset: (Micros, Micros),
    suspended: Micros,
    /// The last jump, and the end of its hold-down.
    jump: Option<(Fallback, Micros)>,
    /// The time daemon's bound, and when it was read.
    daemon_bound: Option<(Micros, Micros)>,
    /// The latest cross-check of this epoch, its mode, and its expiry.
    verdict: Option<(Verdict, ReadMode, Micros)>,
}

impl CheckedClock {
    pub(super) fn new(clocks: Arc<dyn Clocks>, bound: Option<Micros>, epoch: u64) -> Self {
        let state = State {
            epoch,
            offset: (Micros::MIN, Micros::MAX),
            suspended: clocks.suspended(),
            jump: None,
            daemon_bound: None,
            verdict: None,
        };
        CheckedClock { clocks, configured_bound: bound, state: Mutex::new(state) }
    }

    pub(super) fn monotonic(&self) -> Micros {
        self.clocks.monotonic()
    }

    /// Returns the error bound that commit wait would use, whatever the mode is.
    pub(super) fn error_bound(&self) -> Option<Micros> {
        self.configured_bound
            .or_else(|| self.clocks.error_bound().map(|it| it + SECOND / ERROR_GROWTH))
    }

    /// Returns the time with its current error bound, whether or not it can be used. Only commit
    /// wait asks the time daemon.
    pub(super) fn sample(&self, mode: ReadMode) -> ClockReading {
        let now = self.monotonic();
        let uses_daemon = mode == ReadMode::CommitWait && self.configured_bound.is_none();
        let bound = uses_daemon.then(|| self.clocks.error_bound()).flatten();
        let mut state = lock(&self.state);
        state.daemon_bound = bound.map(|bound| (bound, now));
        self.read(&mut state)
    }

    /// Returns the time if it meets the assumptions of `mode`.
    pub(super) fn check(&self, mode: ReadMode) -> Result<ClockReading, Fallback> {
        let mut state = lock(&self.state);
        let now = self.read(&mut state);
        if let Some((jump, _)) = state.jump.filter(|(_, end)| now.monotonic_us < *end) {
            return Err(jump);
        }
        if mode == ReadMode::CommitWait {
            check_bound(now.error_us)?;
        }
        let current = state.verdict.filter(|(_, of, end)| *of == mode && now.monotonic_us < *end);
        current.ok_or(Fallback::Unconfirmed)?.0.fault.map_or(Ok(now), Err)
    }

    /// Returns the earliest and the latest possible true time, if commit wait may use them.
    pub(super) fn interval(&self) -> Option<(Micros, Micros)> {
        let now = self.check(ReadMode::CommitWait).ok()?;
        Some((now.unix_us - now.error_us?, now.unix_us + now.error_us?))
    }

    /// Records a cross-check at the time `at`, unless the clock has jumped since.
    pub(super) fn set_verdict(&self, verdict: Verdict, mode: ReadMode, at: ClockReading) {
        let mut state = lock(&self.state);
        if state.epoch == at.epoch {
            state.verdict = Some((verdict, mode, at.monotonic_us + VERDICT_LIFETIME));
        }
    }

    fn read(&self, state: &mut State) -> ClockReading {
        // The thread may be preempted between the readings.
        let before = self.monotonic();
        let unix_us = self.clocks.wall();
        let after = self.monotonic();
        self.detect_jump(state, (unix_us - after, unix_us - before), after);
        let grown = |(bound, at)| bound + (after - at + SECOND) / ERROR_GROWTH;
        ClockReading {
            epoch: state.epoch,
            monotonic_us: after,
            unix_us,
            error_us: self.configured_bound.or(state.daemon_bound.map(grown)),
            has_quorum: state.verdict.is_some_and(|(verdict, ..)| verdict.has_quorum),
        }
    }

    fn detect_jump(&self, state: &mut State, (min, max): (Micros, Micros), now: Micros) {
        fail::fail_point!("clock-jump-ignored", |_| ());
        // Intersecting all readings also detects a series of smaller steps.
        state.offset = (state.offset.0.max(min), state.offset.1.min(max));
        if state.offset.0 - state.offset.1 < STEP_MIN {
            return;
        }
        let before = std::mem::replace(&mut state.suspended, self.clocks.suspended());
        let was_suspended = state.suspended - before >= SUSPENSION_MIN;
        let jump = if was_suspended { Fallback::Suspended } else { Fallback::Stepped };
        state.jump = Some((jump, now + HOLD_DOWN));
        state.epoch = state.epoch.wrapping_add(1);
        (state.offset, state.verdict) = ((min, max), None);
        self.clocks.note_step();
    }
}

/// Fails unless commit wait can use a clock with this error bound.
pub(super) fn check_bound(bound: Option<Micros>) -> Result<(), Fallback> {
    match bound {
        None => Err(Fallback::BoundUnknown),
        Some(..=ERROR_MAX) => Ok(()),
        Some(_) => Err(Fallback::BoundTooLarge),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

    use super::*;

    #[derive(Default)]
    struct Manual {
        monotonic: AtomicI64,
        step: AtomicI64,
        suspended: AtomicI64,
        bound: AtomicI64,
        bound_reads: AtomicI64,
        noted_steps: AtomicI64,
    }

    impl Clocks for Manual {
        fn wall(&self) -> Micros {
            self.monotonic() + self.suspended() + self.step.load(Relaxed)
        }

        fn monotonic(&self) -> Micros {
            self.monotonic.load(Relaxed)
        }

        fn suspended(&self) -> Micros {
            self.suspended.load(Relaxed)
        }

        fn error_bound(&self) -> Option<Micros> {
            self.bound_reads.fetch_add(1, Relaxed);
            Some(self.bound.load(Relaxed)).filter(|bound| *bound > 0)
        }

        fn note_step(&self) {
            self.noted_steps.fetch_add(1, Relaxed);
        }
    }

    #[test]
    fn only_commit_wait_without_a_configured_bound_asks_the_daemon() {
        for (mode, configured, reads) in [
            (ReadMode::ReadIndex, None, 0),
            (ReadMode::LeaderLease, None, 0),
            (ReadMode::CommitWait, Some(MILLISECOND), 0),
            (ReadMode::CommitWait, None, 1),
        ] {
            let clocks = Arc::new(Manual::default());
            CheckedClock::new(clocks.clone(), configured, 0).sample(mode);
            assert_eq!(clocks.bound_reads.load(Relaxed), reads, "{mode:?}, {configured:?}");
        }
    }

    #[test]
    fn each_fault_stops_the_use_of_the_clock_until_it_ends() {
        let clocks = Arc::new(Manual::default());
        let clock = CheckedClock::new(clocks.clone(), None, 0);
        let fault_after = |field: &AtomicI64, change| {
            field.fetch_add(change, Relaxed);
            let verdict = Verdict { has_quorum: true, fault: None };
            clock.set_verdict(verdict, ReadMode::CommitWait, clock.sample(ReadMode::CommitWait));
            clock.check(ReadMode::CommitWait).err()
        };
        assert_eq!(fault_after(&clocks.bound, 0), Some(Fallback::BoundUnknown));
        assert_eq!(fault_after(&clocks.bound, ERROR_MAX + 1000), Some(Fallback::BoundTooLarge));
        assert_eq!(fault_after(&clocks.bound, -ERROR_MAX), None);
        assert_eq!(clock.interval(), Some((-1500, 1500)));
        assert_eq!(clock.check(ReadMode::LeaderLease), Err(Fallback::Unconfirmed));
        assert_eq!(fault_after(&clocks.step, -300), None);
        assert_eq!(fault_after(&clocks.step, -300), Some(Fallback::Stepped));
        assert_eq!(fault_after(&clocks.monotonic, HOLD_DOWN), None);
        assert_eq!(fault_after(&clocks.suspended, HOLD_DOWN), Some(Fallback::Suspended));
        assert_eq!(fault_after(&clocks.monotonic, HOLD_DOWN), None);
        assert_eq!(clocks.noted_steps.load(Relaxed), 2);
        clocks.monotonic.fetch_add(VERDICT_LIFETIME, Relaxed);
        assert_eq!(clock.interval(), None);
    }
}
