//! Long work on the store lets other threads go first.
//!
//! A write is passed between threads a dozen times. Where a list or a compaction shares the core,
//! each of them would wait for that to use up its time slice, a few milliseconds. So long work
//! offers the core every now and then, which costs nothing where nobody wants it. A low priority
//! would do the same, but also stop a thread that holds one of RocksDB's locks, and starve it on a
//! busy machine.

use std::{
    cell::Cell,
    thread,
    time::{Duration, Instant},
};

/// How long work goes on between two offers, at least and at most.
const TURN_MIN: Duration = Duration::from_micros(100);
const TURN_MAX: Duration = Duration::from_millis(2);

/// Work that had to wait goes on for this fraction of that time, so it gets its share of a core
/// that is always wanted.
const WAIT_PER_TURN: u32 = 4;

/// Steps between two looks at the clock, which costs about as much as a step.
const STEPS_PER_LOOK: u32 = 8;

thread_local! {
    /// When this thread's turn ends; `None` unless it does long work.
    static TURN_ENDS: Cell<Option<Instant>> = const { Cell::new(None) };
    static STEPS: Cell<u32> = const { Cell::new(0) };
}

/// Does work on this thread that gives way between the rows it reads.
pub(crate) fn yield_cpu<T>(work: impl FnOnce() -> T) -> T {
    with_turn(Some(Instant::now() + TURN_MIN), work)
}

/// Does a part of that work without giving way, if it is urgent.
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
