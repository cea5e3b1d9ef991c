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
const SLICE_MIN: Duration = Duration::from_micros(100);
const SLICE_MAX: Duration = Duration::from_millis(2);

/// After a yield, work runs for its wait time divided by this, so that it still gets a share of a
/// saturated core.
const WAIT_PER_SLICE: u32 = 4;

/// Steps between clock reads. A clock read costs about as much as a step.
const STEPS_PER_CHECK: u32 = 8;

thread_local! {
    /// End of this thread's current slice; `None` if yielding is disabled.
    static SLICE_END: Cell<Option<Instant>> = const { Cell::new(None) };
    static STEPS: Cell<u32> = const { Cell::new(0) };
}

/// Runs `work` on this thread, yielding periodically between the rows it reads.
pub fn yielding<T>(work: impl FnOnce() -> T) -> T {
    with_slice(Some(Instant::now() + SLICE_MIN), work)
}

/// Runs `work`, suspending yielding if `is_urgent`.
pub fn no_yield_if<T>(is_urgent: bool, work: impl FnOnce() -> T) -> T {
    if is_urgent { with_slice(None, work) } else { work() }
}

fn with_slice<T>(end: Option<Instant>, work: impl FnOnce() -> T) -> T {
    let prev = SLICE_END.replace(end);
    let result = work();
    SLICE_END.set(prev);
    result
}

/// Yields if the slice is over. Call between rows with no lock held. No-op outside [`yielding`].
pub(super) fn maybe_yield() {
    let Some(end) = SLICE_END.get() else { return };
    if !STEPS.replace(STEPS.get().wrapping_add(1)).is_multiple_of(STEPS_PER_CHECK) {
        return;
    }
    let now = Instant::now();
    if now >= end {
        thread::yield_now();
        let resumed = Instant::now();
        SLICE_END.set(Some(resumed + next_slice(resumed - now)));
    }
}

fn next_slice(waited: Duration) -> Duration {
    (waited / WAIT_PER_SLICE).clamp(SLICE_MIN, SLICE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn yields_only_when_enabled() {
        let run_steps = || (0..STEPS_PER_CHECK).for_each(|_| maybe_yield());
        yielding(|| {
            let first = SLICE_END.get().unwrap();
            thread::sleep(SLICE_MIN);
            run_steps();
            assert!(SLICE_END.get().unwrap() > first);
            let yields = |is_urgent| no_yield_if(is_urgent, || SLICE_END.get().is_some());
            assert_eq!([true, false].map(yields), [false, true]);
        });
        run_steps();
        assert_eq!(SLICE_END.get(), None);
    }

    #[test]
    fn slice_grows_with_wait_within_bounds() {
        let slices = [0, 2, 1000].map(|waited| next_slice(Duration::from_millis(waited)));
        assert_eq!(slices, [SLICE_MIN, Duration::from_micros(500), SLICE_MAX]);
    }
}
