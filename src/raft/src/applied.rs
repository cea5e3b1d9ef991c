//! Tracking of the applied index, and waiting for it.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::{sync::oneshot, time::timeout};

use super::{terms::TermIndex, time_index::RevisionTimeIndex};

/// Wait time after which the apply loop counts as stalled. Far below the minimum lease TTL, and far
/// above the duration of a normal batch.
const STALL_TIMEOUT: Duration = Duration::from_millis(50);

/// This member's applied index and its waiters.
///
/// Separate from openraft's metrics, which wake every waiter on every change.
#[derive(Clone, Default)]
pub struct ApplyProgress(Arc<(Mutex<Inner>, TermIndex, RevisionTimeIndex)>);

#[derive(Default)]
struct Inner {
    /// The applied index; `None` before the first entry.
    index: Option<u64>,
    /// See [`ApplyProgress::changed_index`].
    changed: u64,
    /// Nothing more will be applied.
    closed: bool,
    /// Keyed by target index. Bounded by the number of concurrently admitted requests.
    waiters: BTreeMap<u64, Vec<oneshot::Sender<()>>>,
}

impl ApplyProgress {
    /// Returns the applied index, or 0 if nothing has been applied.
    pub fn index(&self) -> u64 {
        self.lock().index.unwrap_or(0)
    }

    /// Like [`ApplyProgress::index`], but ignores batches that have only closed timestamps, and so
    /// stands still while the cluster is idle in every read mode.
    pub fn changed_index(&self) -> u64 {
        self.lock().changed
    }

    /// Waits until [`ApplyProgress::changed_index`] exceeds `index`.
    ///
    /// # Errors
    /// Fails if the member is stopping.
    pub async fn wait_for_change(&self, index: u64) -> Result<(), oneshot::error::RecvError> {
        loop {
            let applied = self.index();
            if self.changed_index() > index {
                return Ok(());
            }
            self.wait(applied + 1).await?;
        }
    }

    /// Returns the terms of the applied entries.
    pub fn terms(&self) -> &TermIndex {
        &self.0.1
    }

    /// Returns the timestamps of the applied entries.
    pub fn time_index(&self) -> &RevisionTimeIndex {
        &self.0.2
    }

    /// Waits until the entry at `index` has been applied.
    ///
    /// # Errors
    /// Fails if the member is stopping.
    pub async fn wait(&self, index: u64) -> Result<(), oneshot::error::RecvError> {
        let waiter = {
            let mut inner = self.lock();
            if inner.index.is_some_and(|applied| applied >= index) {
                return Ok(());
            }
            let (sender, waiter) = oneshot::channel();
            // If closed, dropping the sender fails the wait immediately.
            if !inner.closed {
                let waiters = inner.waiters.entry(index).or_default();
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
        match timeout(STALL_TIMEOUT, self.wait(index)).await {
            Ok(applied) => applied.map(|()| true),
            Err(_) => Ok(false),
        }
    }

    pub fn advance(&self, index: u64) {
        self.lock().changed = index;
        self.advance_unchanged(index);
    }

    /// Advances over closed timestamps.
    pub(crate) fn advance_unchanged(&self, index: u64) {
        let ready = {
            let mut inner = self.lock();
            inner.index = Some(index);
            let later = inner.waiters.split_off(&(index + 1));
            std::mem::replace(&mut inner.waiters, later)
        };
        for waiter in ready.into_values().flatten() {
            // The waiter may have been cancelled.
            let _ = waiter.send(());
        }
    }

    /// Fails all current and future waits for unapplied entries.
    pub(crate) fn close(&self) {
        let mut inner = self.lock();
        inner.closed = true;
        inner.waiters.clear();
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Inner> {
        self.0.0.lock().expect("progress lock poisoned")
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn wait_completes_when_index_is_applied() {
        let applied = ApplyProgress::default();
        let (mut third, mut fifth) = (Box::pin(applied.wait(3)), Box::pin(applied.wait(5)));
        assert!(third.as_mut().now_or_never().is_none());
        assert!(fifth.as_mut().now_or_never().is_none());
        applied.advance(4);
        assert_eq!(third.as_mut().now_or_never(), Some(Ok(())));
        assert!(fifth.as_mut().now_or_never().is_none());
        assert_eq!(applied.wait(4).now_or_never(), Some(Ok(())));
        applied.close();
        assert!(fifth.as_mut().now_or_never().is_some_and(|result| result.is_err()));
        assert!(applied.wait(6).now_or_never().is_some_and(|result| result.is_err()));
        assert_eq!(applied.wait(4).now_or_never(), Some(Ok(())));
    }
}
