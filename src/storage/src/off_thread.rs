//! Offloads blocking storage work from the async runtime's worker threads.

use std::{future, panic};

use tokio::{
    runtime::{Handle, RuntimeFlavor},
    task,
};

use super::{
    metering::{Meter, measure},
    yielding,
};
use orrery_concurrency::panics;

/// Runs `work` on the blocking thread pool.
///
/// On a single-threaded runtime it runs inline, which keeps the simulation deterministic.
pub async fn off_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    if !is_multi_thread() {
        return work();
    }
    let is_contained = panics::is_contained();
    let meter = Meter::current();
    let work = move || measure(meter.as_ref(), work);
    join_task(task::spawn_blocking(move || panics::inherit(is_contained, || yielding(work)))).await
}

/// Returns a task's result or resumes its panic. The task must not be aborted meanwhile.
pub async fn join_task<T>(task: impl Future<Output = Result<T, task::JoinError>>) -> T {
    match task.await {
        Ok(value) => value,
        Err(error) => match error.try_into_panic() {
            Ok(panic) => panic::resume_unwind(panic),
            // The runtime is shutting down and will drop this task too.
            Err(_) => future::pending().await,
        },
    }
}

/// Spawns a detached future that blocks between awaits, on the same threads as [`off_thread`].
pub fn spawn_off_thread(work: impl Future<Output = ()> + Send + 'static) {
    if is_multi_thread() {
        task::spawn_blocking(move || futures::executor::block_on(work));
    } else {
        tokio::spawn(work);
    }
}

fn is_multi_thread() -> bool {
    let flavor = Handle::try_current().map(|runtime| runtime.runtime_flavor());
    matches!(flavor, Ok(RuntimeFlavor::MultiThread))
}
