//! Decides which batches another thread inserts into RocksDB.
//!
//! Applying is serial, so it limits the write rate of a member with many cores. Inserting takes a
//! third of that time, and can overlap with applying the next batch.

use std::{sync::LazyLock, thread};

use orrery_storage::{Batch, Snapshot};

/// Fewer entries are applied in under a millisecond. Waking a thread for each such batch would add
/// noticeably to the member's CPU time.
const ENTRIES_MIN: usize = 64;

static HAS_SECOND_CORE: LazyLock<bool> =
    LazyLock::new(|| thread::available_parallelism().is_ok_and(|cores| cores.get() > 1));

/// Starts the batch for `entries` entries, and defers its write if that is worthwhile.
pub(crate) fn new_batch(snapshot: &Snapshot, entries: usize) -> Batch<'_> {
    let mut batch = snapshot.batch();
    if should_defer(entries) {
        batch.defer();
    }
    batch
}

fn should_defer(entries: usize) -> bool {
    fail::fail_point!("small-batches-deferred", |_| entries > 1);
    // A simulation must not depend on the machine.
    entries >= ENTRIES_MIN && (fail::has_failpoints() || *HAS_SECOND_CORE)
}
