//! Cooperative yielding for long scans and compactions.
//!
//! A write is handed between threads about 12 times. If a scan shares the core, each handoff would
//! wait out the scan's time slice, a few milliseconds. Long work therefore yields the CPU
//! periodically, which is free on an otherwise idle core. A low thread priority would have the same
//! effect, but could preempt a thread that holds a RocksDB lock, and starve it on a busy machine.

use std::{
    cell::Cell,
    thread,
    time::{Duration, Instant},
};

/// Bounds on the run time between yields.
const TURN_MIN: Duration = Duration::from_micros(100);
const TURN_MAX: Duration = Duration::from_millis(2);

/// After a yield, work runs for its wait time divided by this, so that it still gets a share of a
/// saturated core.
const WAIT_PER_TURN: u32 = 4;

/// Steps between clock reads. A clock read costs about as much as a step.
const STEPS_PER_LOOK: u32 = 8;

thread_local! {
    /// End of this thread's current slice; `None` if yielding is disabled.
    static TURN_ENDS: Cell<Option<Instant>> = const { Cell::new(None) };
    static STEPS: Cell<u32> = const { Cell::new(0) };
}

/// Runs `work` on this thread, yielding periodically between the rows it reads.
pub(crate) fn yield_cpu<T>(work: impl FnOnce() -> T) -> T {
    with_turn(Some(Instant::now() + TURN_MIN), work)
}

/// Runs `work`, suspending yielding if `is_urgent`.
pub(crate) fn ahead_if<T>(is_urgent: bool, work: impl FnOnce() -> T) -> T {
    if is_urgent { with_turn(None, work) } else { work() }
}

fn with_turn<T>(end: Option<Instant>, work: impl FnOnce() -> T) -> T {
    let before = TURN_ENDS.replace(end);
    let done = work();
    TURN_ENDS.set(before);
    done
}

/// Called between two rows, where no lock is held. Does nothing outside of [`yield_cpu`].
pub(super) fn step() {
    let Some(end) = TURN_ENDS.get() else { return };
    if !STEPS.replace(STEPS.get().wrapping_add(1)).is_multiple_of(STEPS_PER_LOOK) {
        return;
    }
    let offered = Instant::now();
    if offered >= end {
        thread::yield_now();
        let back = Instant::now();
        TURN_ENDS.set(Some(back + turn_after(back - offered)));
    }
}

fn turn_after(waited: Duration) -> Duration {
    (waited / WAIT_PER_TURN).clamp(TURN_MIN, TURN_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_work_takes_turns() {
        let look = || (0..STEPS_PER_LOOK).for_each(|_| step());
        yield_cpu(|| {
            let first = TURN_ENDS.get().unwrap();
            thread::sleep(TURN_MIN);
            look();
            assert!(TURN_ENDS.get().unwrap() > first);
            let takes_turns = |is_urgent| ahead_if(is_urgent, || TURN_ENDS.get().is_some());
            assert_eq!([true, false].map(takes_turns), [false, true]);
        });
        look();
        assert_eq!(TURN_ENDS.get(), None);
    }

    #[test]
    fn a_longer_wait_earns_a_longer_turn_within_bounds() {
        let turns = [0, 2, 1000].map(|waited| turn_after(Duration::from_millis(waited)));
        assert_eq!(turns, [TURN_MIN, Duration::from_micros(500), TURN_MAX]);
    }
}
