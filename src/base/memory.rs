//! The memory of this process: its limit, and the shares of consumers outside the store's caches.

mod limit;

use std::{
    path::Path,
    sync::{
        LazyLock,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

static LIMIT: LazyLock<AtomicUsize> = LazyLock::new(|| AtomicUsize::new(to_usize(read_limit())));
static BUDGET: AtomicUsize = AtomicUsize::new(usize::MAX);
static FIXED_BUDGET: AtomicUsize = AtomicUsize::new(usize::MAX);
static EVENT_BYTES: AtomicUsize = AtomicUsize::new(0);

/// Memory of a watch event without its keys and values, in bytes.
const EVENT_OVERHEAD: usize = 300;

/// How much of their share the undelivered watch events use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    Low,
    /// Streams buffer less.
    High,
    /// Streams load no further events, and stalled ones are closed.
    Full,
}

/// Counts the memory of watch events until it is dropped.
#[derive(Debug, Default)]
pub struct EventMemory(usize);

/// Reads the lower of the cgroup's limit and the physical memory, in bytes.
pub fn read_limit() -> Option<u64> {
    limit::read(Path::new("/"))
}

/// Records the current limit and the member's memory budget, which a flag may have fixed.
pub fn configure(limit: Option<u64>, budget: u64, is_fixed: bool) {
    LIMIT.store(to_usize(limit), Relaxed);
    BUDGET.store(to_usize(Some(budget)), Relaxed);
    FIXED_BUDGET.store(to_usize(is_fixed.then_some(budget)), Relaxed);
}

/// Returns the size in bytes within which the process should stay: its limit, or the one that
/// would give it its fixed budget.
pub fn target() -> usize {
    LIMIT.load(Relaxed).min(FIXED_BUDGET.load(Relaxed).saturating_mul(3))
}

/// Returns the largest response, in bytes, that may be held in memory as a whole.
pub fn response_bytes_max() -> usize {
    LIMIT.load(Relaxed) / 8
}

/// Returns the number of events of one revision that one reader may hold.
pub fn revision_events_max() -> usize {
    response_bytes_max() / 512
}

/// Returns the pressure from all [`EventMemory`].
pub fn pressure() -> Pressure {
    match EVENT_BYTES.load(Relaxed).saturating_mul(4) {
        bytes if bytes > target() => Pressure::Full,
        bytes if bytes > BUDGET.load(Relaxed) => Pressure::High,
        _ => Pressure::Low,
    }
}

impl EventMemory {
    /// Counts `events` with `bytes` of keys and values, which are held both decoded and encoded.
    pub fn new(events: usize, bytes: usize) -> EventMemory {
        let bytes = events * EVENT_OVERHEAD + 2 * bytes;
        EVENT_BYTES.fetch_add(bytes, Relaxed);
        EventMemory(bytes)
    }
}

impl Drop for EventMemory {
    fn drop(&mut self) {
        EVENT_BYTES.fetch_sub(self.0, Relaxed);
    }
}

fn to_usize(bytes: Option<u64>) -> usize {
    bytes.and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(usize::MAX)
}
