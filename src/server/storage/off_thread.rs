//! Runs work on the store that would block the tasks of a runtime where it does not.

use std::{future, panic};

use tokio::{
    runtime::{Handle, RuntimeFlavor},
    task,
};

use super::{
    metering::{Meter, measure},
    yield_cpu,
};
use base::panics;

/// Runs a piece of work where it blocks no other task.
///
/// A runtime with one thread has no such place, and runs it directly, so a simulation stays
/// deterministic.
pub(crate) async fn off_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    if !has_threads() {
        return work();
    }
    let is_contained = panics::is_contained();
    let meter = Meter::current();
    let work = move || measure(meter.as_ref(), work);
    joined(task::spawn_blocking(move || panics::inherit(is_contained, || yield_cpu(work)))).await
}

/// Returns the result of a task that nothing aborts, or resumes its panic.
pub(crate) async fn joined<T>(task: task::JoinHandle<T>) -> T {
    match task.await {
        Ok(done) => done,
        Err(error) => match error.try_into_panic() {
            Ok(panic) => panic::resume_unwind(panic),
            // The runtime is shutting down, and this task with it.
            Err(_) => future::pending().await,
        },
    }
}

/// Runs a future that blocks between its awaits, as [`off_thread`] does; nothing waits for it.
pub(crate) fn spawn_off_thread(work: impl Future<Output = ()> + Send + 'static) {
    if has_threads() {
        task::spawn_blocking(move || futures::executor::block_on(work));
    } else {
        tokio::spawn(work);
    }
}

fn has_threads() -> bool {
    let flavor = Handle::try_current().map(|runtime| runtime.runtime_flavor());
    matches!(flavor, Ok(RuntimeFlavor::MultiThread))
}
