//! Read indexes without a round trip: the leader lease (`lease.rs`) and commit wait
//! (`commit_wait.rs`). `model/read_modes` checks both.
//!
//! # Invariants
//!
//! 1. The mode only decides what is started. Promises and closed timestamps are honored in every
//!    mode, so members need not agree on when it changes.
//! 2. A clock is used to save a round trip only while `clock.rs` finds no fault in it. Waiting
//!    needs only the monotonic clock, whose rate must be within 10% of true time.
//! 3. Nothing about either is persisted. Neither lasts longer than [`DURATION_MAX`] or exists
//!    before its format is recorded, so a process with that format first waits that long.

mod clock;
mod commit_wait;
mod cross_check;
mod lease;
mod monitor;

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use orrery_clocks::{Clocks, Micros};

use self::{clock::CheckedClock, commit_wait::Schedule, lease::Promises};
use crate::Formats;
use orrery_concurrency::watch;
use orrery_proto::{Format, read_mode::ReadMode};

const MILLISECOND: Micros = 1000;
const SECOND: Micros = 1_000_000;

/// The longest promise, and the longest delay of a closed timestamp. Part of the peer protocol.
const DURATION_MAX: Micros = SECOND;

/// One process's state of the read modes. It outlives restarts of openraft.
pub struct LocalReads {
    pub(crate) mode: watch::Sender<ReadMode>,
    clock: CheckedClock,
    promises: Mutex<Promises>,
    schedule: Mutex<Schedule>,
    /// Notified when promises are released, or a closed timestamp is committed.
    changed: tokio::sync::Notify,
}

impl LocalReads {
    /// Waits until the obligations of earlier processes have ended. The caller must hold the data
    /// directory's lock. An `error_bound` of zero selects chronyd's; `run` identifies the
    /// process.
    pub async fn start(
        clocks: Arc<dyn Clocks>,
        error_bound: Duration,
        formats: &Formats,
        run: u64,
    ) -> Arc<LocalReads> {
        let reads = LocalReads::new(clocks, error_bound, run);
        if formats.persisted() >= Format::READ_MODES {
            let end = reads.clock.monotonic() + with_drift(DURATION_MAX);
            while let left @ 1.. = end - reads.clock.monotonic() {
                sleep(left).await;
            }
        }
        reads
    }

    fn new(clocks: Arc<dyn Clocks>, error_bound: Duration, run: u64) -> Arc<LocalReads> {
        let bound = (!error_bound.is_zero()).then(|| micros(error_bound).max(1));
        Arc::new(LocalReads {
            mode: watch::Sender::default(),
            clock: CheckedClock::new(clocks, bound, run),
            promises: Mutex::default(),
            schedule: Mutex::default(),
            changed: tokio::sync::Notify::new(),
        })
    }

    #[cfg(test)]
    pub(crate) fn for_test() -> Arc<LocalReads> {
        LocalReads::new(Arc::new(orrery_clocks::SystemClocks), Duration::ZERO, 0)
    }
}

/// Returns how long the fastest allowed clock takes to measure a true `duration`.
fn with_drift(duration: Micros) -> Micros {
    duration + duration / 10
}

/// Saturates after an hour, so that sums cannot overflow.
fn micros(duration: Duration) -> Micros {
    u32::try_from(duration.as_micros()).unwrap_or(u32::MAX).into()
}

async fn sleep(duration: Micros) {
    tokio::time::sleep(Duration::from_micros(duration.try_into().unwrap_or(0))).await;
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("local reads lock poisoned")
}
