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
static FIXED_BUDGET: AtomicUsize = AtomicUsize::new(usize::MAX);
static EVENT_BYTES: AtomicUsize = AtomicUsize::new(0);

/// For large requests, which are copied several times until they are applied.
pub static REQUESTS: Pool = Pool { divisor: 8, used: AtomicUsize::new(0) };

/// For the parts of large responses that are held until a client has read them.
pub static RESPONSES: Pool = Pool { divisor: 4, used: AtomicUsize::new(0) };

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

/// A share of the memory limit.
#[derive(Debug)]
pub struct Pool {
    divisor: usize,
    used: AtomicUsize,
}

/// Bytes of a [`Pool`], which are returned on drop.
#[derive(Debug)]
pub struct Reservation(&'static Pool, usize);

/// Counts the memory of watch events until it is dropped.
#[derive(Debug, Default)]
pub struct EventMemory(usize);

/// Reads the lower of the cgroup's limit and the physical memory, in bytes.
pub fn read_limit() -> Option<u64> {
    limit::read(Path::new("/"), nix::sys::sysinfo::sysinfo().ok().map(|info| info.ram_total()))
}

/// Records the current limit, and the memory budget if a flag has fixed it.
pub fn configure(limit: Option<u64>, fixed_budget: Option<u64>) {
    LIMIT.store(to_usize(limit), Relaxed);
    FIXED_BUDGET.store(to_usize(fixed_budget), Relaxed);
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
        bytes if bytes > target() / 4 => Pressure::High,
        _ => Pressure::Low,
    }
}

impl Pool {
    /// Reserves `bytes`, or returns `None` if the pool lacks them.
    pub fn reserve(&'static self, bytes: usize) -> Option<Reservation> {
        let size = LIMIT.load(Relaxed) / self.divisor;
        let add = |used: usize| used.checked_add(bytes).filter(|total| *total <= size);
        self.used.try_update(Relaxed, Relaxed, add).ok().map(|_| Reservation(self, bytes))
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.0.used.fetch_sub(self.1, Relaxed);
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
