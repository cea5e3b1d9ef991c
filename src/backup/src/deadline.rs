//! A timeout that starts again whenever a transfer makes progress.

use std::{sync::Arc, time::Duration};

use tokio::{sync::Notify, time::sleep};

/// Cheap to clone.
#[derive(Clone)]
pub(super) struct Deadline {
    /// The time allowed without progress.
    pub(super) limit: Duration,
    progress: Arc<Notify>,
}

impl Deadline {
    pub(super) fn new(limit: Duration) -> Deadline {
        Deadline { limit, progress: Arc::default() }
    }

    /// Records progress.
    pub(super) fn extend(&self) {
        self.progress.notify_one();
    }

    /// Returns the result of `work`, or `None` once it has made no progress for the limit.
    pub(super) async fn run<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = Box::pin(work);
        loop {
            tokio::select! {
                biased;
                result = &mut work => return Some(result),
                () = self.progress.notified() => {}
                () = sleep(self.limit) => return None,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn expires_only_without_progress() {
        for (pauses, expected) in [([39, 39, 39], Some(())), ([1, 41, 1], None)] {
            let deadline = Deadline::new(Duration::from_secs(40));
            let work = async {
                for seconds in pauses {
                    sleep(Duration::from_secs(seconds)).await;
                    deadline.extend();
                }
            };
            assert_eq!(deadline.run(work).await, expected);
        }
    }
}
