//! Runs CPU-heavy work, such as JSON conversion and compression, outside the runtime that drives
//! Raft.
//!
//! The threads are not those of the runtime's blocking pool, which a hung disk can exhaust. Large
//! inputs have their own threads, so that a scrape or a watch event does not wait for a long list.

use std::{panic, sync::LazyLock, thread};

use tokio::{
    runtime::{Builder, Runtime},
    task::{JoinSet, coop},
};

/// Input size up to which a thread handoff costs more than it saves.
const INLINE_BYTES_MAX: usize = 4 << 10;

/// Input size from which work may take tens of milliseconds.
const LARGE_BYTES: usize = 1 << 20;

static POOL: LazyLock<Runtime> = LazyLock::new(|| pool("compute"));
static LARGE_POOL: LazyLock<Runtime> = LazyLock::new(|| pool("compute-large"));

/// Runs `work` on another thread. It must not wait for I/O or use RocksDB, since the thread is not
/// joined at exit. Work that has not started is skipped if the future is dropped.
pub async fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    run_on(&POOL, work).await
}

/// Like [`run`], for work whose duration grows with `bytes`. Short work runs inline.
pub async fn run_sized<T: Send + 'static>(
    bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    if bytes <= INLINE_BYTES_MAX {
        // A stream of small messages must yield too.
        coop::consume_budget().await;
        return work();
    }
    run_on(if bytes < LARGE_BYTES { &POOL } else { &LARGE_POOL }, work).await
}

async fn run_on<T: Send + 'static>(pool: &Runtime, work: impl FnOnce() -> T + Send + 'static) -> T {
    // Unlike a join handle, a set aborts its task when it is dropped.
    let mut task = JoinSet::new();
    task.spawn_blocking_on(work, pool.handle());
    let result = task.join_next().await.expect("the set has a task");
    result.unwrap_or_else(|error| panic::resume_unwind(error.into_panic()))
}

/// Returns a runtime of which only the blocking pool is used. Its idle threads exit.
fn pool(name: &str) -> Runtime {
    let mut builder = Builder::new_current_thread();
    builder.thread_name(name).max_blocking_threads(threads_per_pool());
    builder.build().expect("a runtime without drivers needs no resources")
}

fn threads_per_pool() -> usize {
    thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn large_work_delays_only_large_work() {
        let mut running = Vec::new();
        for _ in 0..threads_per_pool() {
            let (release, released) = mpsc::channel::<()>();
            let mut work = Box::pin(run_sized(LARGE_BYTES, move || released.recv()));
            assert!(futures::poll!(&mut work).is_pending());
            running.push((release, work));
        }
        let mut queued = Box::pin(run_sized(LARGE_BYTES, || ()));
        assert!(futures::poll!(&mut queued).is_pending());
        let thread = || thread::current().id();
        assert_eq!(run_sized(INLINE_BYTES_MAX, thread).await, thread());
        assert_ne!(run_sized(LARGE_BYTES - 1, thread).await, thread());
        assert!(futures::poll!(&mut queued).is_pending());
        drop(running);
        queued.await;
    }
}
