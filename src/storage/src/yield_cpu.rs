//! Cooperative yielding for long scans and compactions.
//!
//! A write is handed between threads about 12 times. If a scan shares the core, each handoff would
//! wait out the scan's time slice, a few milliseconds. Long work therefore yields the CPU
//! periodically, which is free on an otherwise idle core. A low thread priority would have the same
//! effect, but could preempt a thread that holds a RocksDB lock, and starve it on a busy machine.
//!
//! Clients can start hundreds of scans, and a heartbeat that waited for a slice of each at every
//! handoff would cause an election. Beyond two per core, scans therefore sleep until their [`Turn`].

use std::{
    cell::Cell,
    sync::LazyLock,
    thread,
    time::{Duration, Instant},
};

use crate::scan_turns::{Turn, Turns};

/// Bounds on the run time between yields.
const SLICE_MIN: Duration = Duration::from_micros(100);
const SLICE_MAX: Duration = Duration::from_millis(2);

/// After a yield, work runs for its wait time divided by this, so that it still gets a share of a
/// saturated core.
const WAIT_PER_SLICE: u32 = 4;

/// Steps between clock reads. A clock read costs about as much as a step.
const STEPS_PER_CHECK: u32 = 8;

/// The run time up to which a scan counts as short.
const SHORT_MAX: Duration = Duration::from_millis(5);

/// Two turns per core keep the cores busy while some scans wait for the disk.
static TURNS: LazyLock<Turns> =
    LazyLock::new(|| Turns::new(2 * thread::available_parallelism().map_or(1, usize::from)));

/// The time for which a thread runs before it yields.
#[derive(Clone, Copy)]
struct Slice {
    start: Instant,
    length: Duration,
    /// The time for which the work ran in earlier slices.
    earlier: Duration,
}

thread_local! {
    /// This thread's current slice; `None` if yielding is disabled.
    static SLICE: Cell<Option<Slice>> = const { Cell::new(None) };
    static TURN: Cell<Option<Turn<'static>>> = const { Cell::new(None) };
    static STEPS: Cell<u32> = const { Cell::new(0) };
}

/// Runs `work` on this thread, yielding periodically between the rows it reads.
pub fn yielding<T>(work: impl FnOnce() -> T) -> T {
    let first = Slice { start: Instant::now(), length: SLICE_MIN, earlier: Duration::ZERO };
    with_slice(Some(first), work)
}

/// Like [`yielding`], but the first slice needs a turn too. For scans that clients start in any
/// number: one seek over deleted rows can take 100 ms, and never yields.
pub fn in_turn<T>(work: impl FnOnce() -> T) -> T {
    TURN.set(Some(TURNS.wait(false)));
    yielding(work)
}

/// Runs `work`, suspending yielding if `is_urgent`.
pub fn no_yield_if<T>(is_urgent: bool, work: impl FnOnce() -> T) -> T {
    if is_urgent { with_slice(None, work) } else { work() }
}

fn with_slice<T>(slice: Option<Slice>, work: impl FnOnce() -> T) -> T {
    let prev = SLICE.replace(slice);
    let result = work();
    SLICE.set(prev);
    TURN.take();
    result
}

/// Returns for how long the work of [`yielding`] has run on this thread, without its waits for the
/// CPU. Zero outside it.
pub fn run_time() -> Duration {
    SLICE.get().map_or(Duration::ZERO, |slice| slice.earlier + slice.start.elapsed())
}

/// Yields if the slice is over. Call between rows with no lock held. No-op outside [`yielding`].
pub(super) fn maybe_yield() {
    let Some(slice) = SLICE.get() else { return };
    if !STEPS.replace(STEPS.get().wrapping_add(1)).is_multiple_of(STEPS_PER_CHECK) {
        return;
    }
    let now = Instant::now();
    if now >= slice.start + slice.length {
        let earlier = slice.earlier + (now - slice.start);
        thread::yield_now();
        TURN.take();
        TURN.set(Some(TURNS.wait(earlier > SHORT_MAX)));
        let start = Instant::now();
        SLICE.set(Some(Slice { start, length: next_slice(start - now), earlier }));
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
            let first = SLICE.get().unwrap().start;
            thread::sleep(SLICE_MIN);
            run_steps();
            assert!(SLICE.get().unwrap().start > first && run_time() >= SLICE_MIN);
            let yields = |is_urgent| no_yield_if(is_urgent, || SLICE.get().is_some());
            assert_eq!([true, false].map(yields), [false, true]);
        });
        run_steps();
        assert!(SLICE.get().is_none() && TURN.take().is_none());
    }

    #[test]
    fn scan_of_a_client_holds_a_turn_from_its_start() {
        let has_turn = || TURN.take().is_some();
        assert_eq!([yielding(has_turn), in_turn(has_turn)], [false, true]);
        in_turn(|| ());
        assert!(!has_turn());
    }

    #[test]
    fn slice_grows_with_wait_within_bounds() {
        let slices = [0, 2, 1000].map(|waited| next_slice(Duration::from_millis(waited)));
        assert_eq!(slices, [SLICE_MIN, Duration::from_micros(500), SLICE_MAX]);
    }
}
