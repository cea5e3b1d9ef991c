//! The memory of this process: its limit, the account that clients are charged to, and the limits
//! that follow from it. The store's caches have a budget of their own.

mod account;
mod events;
mod limit;
pub mod limits;
mod resident;
mod share;

use std::{
    path::Path,
    sync::{
        LazyLock,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

pub use account::{Account, Class, Refusal, Usage};
pub use events::{EventMemory, Pressure, pressure};
pub use resident::release_free_pages_when_short;
pub use share::{Calls, Charge, OpenCall, PROGRESS_BYTES_MIN, STALL_TIME, Share};

/// The account of all clients. Members in one process share it, as they share the memory.
pub static ACCOUNT: LazyLock<Account> =
    LazyLock::new(|| Account::measuring(limits::account_bytes(), resident::anonymous_bytes));

static LIMIT: LazyLock<AtomicUsize> = LazyLock::new(|| AtomicUsize::new(to_usize(read_limit())));
static FIXED_BUDGET: AtomicUsize = AtomicUsize::new(usize::MAX);

/// Reads the lower of the cgroup's limit and the physical memory, in bytes.
pub fn read_limit() -> Option<u64> {
    limit::read(Path::new("/"), nix::sys::sysinfo::sysinfo().ok().map(|info| info.ram_total()))
}

/// Records the current limit, and the memory budget if a flag has fixed it.
pub fn configure(limit: Option<u64>, fixed_budget: Option<u64>) {
    LIMIT.store(to_usize(limit), Relaxed);
    FIXED_BUDGET.store(to_usize(fixed_budget), Relaxed);
    ACCOUNT.resize(limits::account_bytes());
}

/// Returns the size in bytes within which the process should stay: its limit, or the one that
/// would give it its fixed budget.
pub fn target() -> usize {
    LIMIT.load(Relaxed).min(FIXED_BUDGET.load(Relaxed).saturating_mul(3))
}

fn to_usize(bytes: Option<u64>) -> usize {
    bytes.and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(usize::MAX)
}
