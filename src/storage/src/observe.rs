//! A hook for measuring write latency.

use std::{
    sync::OnceLock,
    time::{Duration, Instant},
};

static OBSERVER: OnceLock<fn(Duration)> = OnceLock::new();

/// Registers a process-wide `observer` for the duration of each batch write. Only the first
/// registration takes effect.
pub fn observe_writes(observer: fn(Duration)) {
    let _ = OBSERVER.set(observer);
}

pub(super) fn timed<T>(write: impl FnOnce() -> T) -> T {
    let start = Instant::now();
    let result = write();
    if let Some(observer) = OBSERVER.get() {
        observer(start.elapsed());
    }
    result
}
