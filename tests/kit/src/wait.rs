//! The one way in which tests of real processes wait.
//!
//! A test waits for a condition, not for a time. Claims about time, or that nothing happens, belong
//! in the simulation, whose clock does not depend on the machine's load.

use std::{
    fmt::Display,
    time::{Duration, Instant},
};

/// How long anything that must happen may take. It only keeps a broken test from hanging, and is
/// far more than a busy machine needs.
pub const DEADLINE: Duration = Duration::from_secs(120);

/// The pause between attempts grows with the wait, between these bounds.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// Repeats `attempt` until it succeeds, and returns its result.
///
/// # Panics
/// Panics with `what` and the last error at the [`DEADLINE`].
pub async fn until<T, E: Display>(what: &str, mut attempt: impl AsyncFnMut() -> Result<T, E>) -> T {
    let start = Instant::now();
    loop {
        let pause = match tokio::time::timeout(DEADLINE, attempt()).await {
            Ok(Ok(value)) => return value,
            Ok(Err(error)) => pause_or_panic(start, what, &error),
            Err(_) => panic!("timed out waiting for {what}: an attempt hangs"),
        };
        tokio::time::sleep(pause).await;
    }
}

/// Like [`until`], for tests without a runtime.
///
/// # Panics
/// Panics with `what` and the last error at the [`DEADLINE`].
pub fn until_blocking<T, E: Display>(what: &str, mut attempt: impl FnMut() -> Result<T, E>) -> T {
    let start = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) => std::thread::sleep(pause_or_panic(start, what, &error)),
        }
    }
}

/// Turns a condition into the result of an attempt.
///
/// # Errors
/// Fails with `seen`, which describes the state, unless `is_met`.
pub fn expect(is_met: bool, seen: impl Display) -> Result<(), String> {
    if is_met { Ok(()) } else { Err(seen.to_string()) }
}

fn pause_or_panic(start: Instant, what: &str, error: &dyn Display) -> Duration {
    let waited = start.elapsed();
    assert!(waited < DEADLINE, "timed out waiting for {what}: {error}");
    (waited / 20).clamp(PAUSE_MIN, PAUSE_MAX)
}
