//! Compares the memory that this process holds with what is charged.
//!
//! A charge is an estimate. It misses what libraries allocate for a call, and what the allocator
//! keeps after a release. The account therefore also counts what the process holds beyond its
//! charges and the part of the limit that is meant for everything else.
//!
//! Under a burst, the free pages that the allocator keeps for reuse can be half of the process's
//! memory. A thread therefore releases them while the process holds over half of its limit.

use std::{io, sync::Mutex, thread, time::Duration};

use procfs::{FromRead, process::StatM};
use tokio::time::Instant;

/// Age at which a measurement is repeated. It takes about 10 µs.
const INTERVAL: Duration = Duration::from_millis(5);

/// The pause after releasing pages is at least this many times as long as that took.
const PAUSE_FACTOR: u32 = 4;

/// The longest pause, because the limit may be lowered.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// The memory is taken to grow by at most this many bytes per millisecond.
const GROWTH_MAX: usize = 2 << 20;

/// Returns the bytes that the process holds, if they are known.
pub(crate) type Measure = fn() -> Option<usize>;

/// The process's memory that is not charged, measured on demand.
#[derive(Debug)]
pub(crate) struct Uncharged {
    measure: Measure,
    /// The time of the next measurement, and the result of the last.
    last: Mutex<(Option<Instant>, usize)>,
}

impl Uncharged {
    pub(crate) fn new(measure: Measure) -> Uncharged {
        Uncharged { measure, last: Mutex::default() }
    }

    /// Returns the bytes that the process holds beyond those that are `charged` and `allowed`.
    pub(crate) fn excess_bytes(&self, charged: usize, allowed: usize) -> usize {
        let (next, bytes) = &mut *self.last.lock().expect("lock is not poisoned");
        let now = Instant::now();
        if next.is_none_or(|next| now >= next) {
            // Without a free file descriptor, the last result stands.
            *bytes = (self.measure)().map_or(*bytes, |held| held.saturating_sub(charged + allowed));
            *next = Some(now + INTERVAL);
        }
        *bytes
    }
}

/// Starts the thread that calls `release` while the process holds over half of its limit. It wakes
/// the more rarely the more memory is left.
///
/// # Errors
/// Fails if the thread cannot be created.
pub fn release_free_pages_when_short(release: fn()) -> io::Result<()> {
    let run = move || {
        loop {
            let (limit, start) = (crate::limits::memory(), Instant::now());
            let held = anonymous_bytes().unwrap_or(0);
            if held > limit / 2 {
                release();
            }
            let millis = (limit / 4 * 3).saturating_sub(held) / GROWTH_MAX;
            let pause = Duration::from_millis(millis as u64).clamp(INTERVAL, PAUSE_MAX);
            thread::sleep(pause.max(PAUSE_FACTOR * start.elapsed()));
        }
    };
    thread::Builder::new().name("release-pages".to_owned()).spawn(run).map(drop)
}

/// Returns this process's resident memory without mapped files, which the kernel can drop.
pub(crate) fn anonymous_bytes() -> Option<usize> {
    let pages = StatM::from_file("/proc/self/statm").ok()?;
    usize::try_from(pages.resident.saturating_sub(pages.shared) * procfs::page_size()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measures_touched_memory() {
        const BYTES: usize = 64 << 20;
        let before = anonymous_bytes().unwrap();
        let _touched = std::hint::black_box(vec![1_u8; BYTES]);
        assert!(anonymous_bytes().unwrap() >= before + BYTES / 2);
    }
}
