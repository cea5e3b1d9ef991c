//! The clock and history shared by all clients and observers of a run.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

use crate::history::{History, Nanos, Process};

/// Handle for recording into the run's history. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Recorder {
    start: Instant,
    history: Arc<Mutex<History>>,
    next_process: Arc<AtomicU64>,
}

impl Recorder {
    pub fn new() -> Recorder {
        Recorder { start: Instant::now(), history: Arc::default(), next_process: Arc::default() }
    }

    pub fn now(&self) -> Nanos {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(Nanos::MAX)
    }

    /// Allocates a new process ID.
    pub fn new_process(&self) -> Process {
        self.next_process.fetch_add(1, Ordering::Relaxed)
    }

    pub fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Default for Recorder {
    fn default() -> Recorder {
        Recorder::new()
    }
}
