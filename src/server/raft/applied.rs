//! Tracking of the applied index, and waiting for it.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::{sync::oneshot, time::timeout};

use super::{terms::Terms, time_index::Timeline};

/// Wait time after which the apply loop counts as stalled. Far below the minimum lease TTL, and far
/// above the duration of a normal batch.
const STALL_MIN: Duration = Duration::from_millis(50);

/// This member's applied index and its waiters.
///
/// Separate from openraft's metrics, which wake every waiter on every change.
#[derive(Clone, Default)]
pub struct Applied(Arc<(Mutex<Progress>, Terms, Timeline)>);

#[derive(Default)]
struct Progress {
    /// The applied index; `None` before the first entry.
    index: Option<u64>,
    /// Nothing more will be applied.
    closed: bool,
    /// Keyed by target index. Bounded by the number of concurrently admitted requests.
    waiters: BTreeMap<u64, Vec<oneshot::Sender<()>>>,
}

impl Applied {
    /// Returns the applied index, or 0 if nothing has been applied.
    pub fn index(&self) -> u64 {
        self.lock().index.unwrap_or(0)
    }

    /// Returns the terms of the applied entries.
    pub fn terms(&self) -> &Terms {
        &self.0.1
    }

    /// Returns the timestamps of the applied entries.
    pub fn timeline(&self) -> &Timeline {
        &self.0.2
    }

    /// Waits until the entry at `index` has been applied.
    ///
    /// # Errors
    /// Fails if the member is stopping.
    pub async fn wait(&self, index: u64) -> Result<(), oneshot::error::RecvError> {
        let waiter = {
            let mut progress = self.lock();
            if progress.index.is_some_and(|applied| applied >= index) {
                return Ok(());
            }
            let (sender, waiter) = oneshot::channel();
            // If closed, dropping the sender fails the wait immediately.
            if !progress.closed {
                let waiters = progress.waiters.entry(index).or_default();
                // Prune cancelled waiters, which pile up during a stall. Amortised by doubling.
                if waiters.len() == waiters.capacity() {
                    waiters.retain(|waiter| !waiter.is_closed());
                    waiters.reserve(waiters.len());
                }
                waiters.push(sender);
            }
            waiter
        };
        waiter.await
    }

    /// Like [`ApplyProgress::wait`], but returns `false` if the apply loop is stalled. For callers
    /// that can proceed without the entry.
    ///
    /// # Errors
    /// Fails if the member is stopping.
    pub async fn wait_unless_stalled(&self, index: u64) -> Result<bool, oneshot::error::RecvError> {
        match timeout(STALL_MIN, self.wait(index)).await {
            Ok(applied) => applied.map(|()| true),
            Err(_) => Ok(false),
        }
    }

    pub(crate) fn advance(&self, index: u64) {
        let ready = {
            let mut progress = self.lock();
            progress.index = Some(index);
            let later = progress.waiters.split_off(&(index + 1));
            std::mem::replace(&mut progress.waiters, later)
        };
        for waiter in ready.into_values().flatten() {
            // The waiter may have been cancelled.
            let _ = waiter.send(());
        }
    }

    /// Fails all current and future waits for unapplied entries.
    pub(crate) fn close(&self) {
        let mut progress = self.lock();
        progress.closed = true;
        progress.waiters.clear();
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Progress> {
        self.0.0.lock().expect("progress lock poisoned")
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_wait_ends_when_its_entry_is_applied() {
        let applied = Applied::default();
        let (mut third, mut fifth) = (Box::pin(applied.wait(3)), Box::pin(applied.wait(5)));
        assert!(third.as_mut().now_or_never().is_none());
        assert!(fifth.as_mut().now_or_never().is_none());
        applied.advance(4);
        assert_eq!(third.as_mut().now_or_never(), Some(Ok(())));
        assert!(fifth.as_mut().now_or_never().is_none());
        assert_eq!(applied.wait(4).now_or_never(), Some(Ok(())));
        applied.close();
        assert!(fifth.as_mut().now_or_never().is_some_and(|ended| ended.is_err()));
        assert!(applied.wait(6).now_or_never().is_some_and(|ended| ended.is_err()));
        assert_eq!(applied.wait(4).now_or_never(), Some(Ok(())));
    }
}
