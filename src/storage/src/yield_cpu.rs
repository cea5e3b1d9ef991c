//! Cooperative yielding for long scans and compactions.
//!
//! A write is handed between threads about 12 times. If a scan shares the core, each handoff would
//! wait out the scan's time slice, a few milliseconds. Long work therefore yields the CPU
//! periodically, which is free on an otherwise idle core. A low thread priority would have the same
//! effect, but could preempt a thread that holds a RocksDB lock, and starve it on a busy machine.
//!
//! Clients can start hundreds of scans, and a heartbeat that waited for a slice of each at every
//! handoff would cause an election. Beyond a few per core, scans therefore sleep between slices.

use std::{
    cell::Cell,
    sync::{
        LazyLock,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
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

/// The longest sleep between slices. Scans that wait for a hung disk count as running.
const SLEEP_MAX: Duration = Duration::from_millis(200);

/// The number of scans that may be awake at once, on average. Fewer would leave cores idle.
static AWAKE_MAX: LazyLock<u32> =
    LazyLock::new(|| 4 * thread::available_parallelism().map_or(1, |cores| cores.get() as u32));

/// The number of threads whose work has outlasted its first slice.
static SCANS: AtomicU32 = AtomicU32::new(0);

/// Counts one thread in [`SCANS`] until it is dropped.
struct Scan;

/// The time for which a thread runs before it yields.
#[derive(Clone, Copy)]
struct Slice {
    start: Instant,
    length: Duration,
}

thread_local! {
    /// This thread's current slice; `None` if yielding is disabled.
    static SLICE: Cell<Option<Slice>> = const { Cell::new(None) };
    static SCAN: Cell<Option<Scan>> = const { Cell::new(None) };
    static STEPS: Cell<u32> = const { Cell::new(0) };
}

/// Runs `work` on this thread, yielding periodically between the rows it reads.
pub fn yielding<T>(work: impl FnOnce() -> T) -> T {
    with_slice(Some(Slice { start: Instant::now(), length: SLICE_MIN }), work)
}

/// Runs `work`, suspending yielding if `is_urgent`.
pub fn no_yield_if<T>(is_urgent: bool, work: impl FnOnce() -> T) -> T {
    if is_urgent { with_slice(None, work) } else { work() }
}

fn with_slice<T>(slice: Option<Slice>, work: impl FnOnce() -> T) -> T {
    let prev = SLICE.replace(slice);
    let result = work();
    SLICE.set(prev);
    SCAN.take();
    result
}

/// Yields if the slice is over. Call between rows with no lock held. No-op outside [`yielding`].
pub(super) fn maybe_yield() {
    let Some(slice) = SLICE.get() else { return };
    if !STEPS.replace(STEPS.get().wrapping_add(1)).is_multiple_of(STEPS_PER_CHECK) {
        return;
    }
    let now = Instant::now();
    if now >= slice.start + slice.length {
        SCAN.set(Some(SCAN.take().unwrap_or_else(Scan::begin)));
        match sleep_time(now - slice.start, SCANS.load(Relaxed), *AWAKE_MAX) {
            Duration::ZERO => thread::yield_now(),
            time => thread::sleep(time),
        }
        let start = Instant::now();
        SLICE.set(Some(Slice { start, length: next_slice(start - now) }));
    }
}

impl Scan {
    fn begin() -> Scan {
        SCANS.fetch_add(1, Relaxed);
        Scan
    }
}

impl Drop for Scan {
    fn drop(&mut self) {
        SCANS.fetch_sub(1, Relaxed);
    }
}

/// Returns for how long each of `scans` sleeps after it `ran`, so that `awake_max` are awake.
fn sleep_time(ran: Duration, scans: u32, awake_max: u32) -> Duration {
    (ran * scans.saturating_sub(awake_max) / awake_max).min(SLEEP_MAX)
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
            assert!(SLICE.get().unwrap().start > first);
            let yields = |is_urgent| no_yield_if(is_urgent, || SLICE.get().is_some());
            assert_eq!([true, false].map(yields), [false, true]);
        });
        run_steps();
        assert!(SLICE.get().is_none() && SCAN.take().is_none());
    }

    #[test]
    fn slice_grows_with_wait_within_bounds() {
        let slices = [0, 2, 1000].map(|waited| next_slice(Duration::from_millis(waited)));
        assert_eq!(slices, [SLICE_MIN, Duration::from_micros(500), SLICE_MAX]);
    }

    #[test]
    fn scans_sleep_in_proportion_to_their_number() {
        let millis = |scans| sleep_time(Duration::from_millis(2), scans, 8).as_millis();
        assert_eq!([1, 8, 16, 80, 5000].map(millis), [0, 0, 2, 18, 200]);
    }
}
