//! The background tasks of a member, which are stopped together.

use futures::future::BoxFuture;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// Runs jobs until they are cancelled. Some lie on the path of every request, such as the one that
/// forwards proposals, so their tasks are compiled with this crate.
#[derive(Default)]
pub struct BackgroundTasks {
    tracker: TaskTracker,
    stop: CancellationToken,
}

impl BackgroundTasks {
    /// Starts `job` as a task of the current runtime.
    pub fn spawn(&self, job: BoxFuture<'static, ()>) {
        self.tracker.spawn(self.stop.clone().run_until_cancelled_owned(job));
    }

    /// Cancels all jobs, without waiting for them.
    pub fn cancel(&self) {
        self.stop.cancel();
    }

    /// Waits until all jobs have ended.
    pub async fn wait(&self) {
        self.tracker.close();
        self.tracker.wait().await;
    }
}
