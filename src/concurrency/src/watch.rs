//! A watch channel whose readers hold no lock. Unrelated to the server's key `watch` module.
//!
//! The guard returned by `tokio::sync::watch` is a read lock, and as a temporary it lives until the
//! end of the statement. A second read in that statement deadlocks if a writer arrives in between.
//! This wrapper gives readers a snapshot and copies on write if a snapshot is still alive. Only the
//! closure passed to a modification runs under the lock; it must not use the same channel.

use std::{ops::Deref, sync::Arc};

use tokio::sync::watch::{self, error::RecvError};

/// Creates a channel. The initial value is marked as seen.
pub fn channel<T>(value: T) -> (Sender<T>, Receiver<T>) {
    let (sender, receiver) = watch::channel(Arc::new(value));
    (Sender(sender), Receiver(receiver))
}

/// The value at the time of a read. Deliberately not `Clone`, so that `clone` copies the value.
#[derive(Debug)]
pub struct Snapshot<T>(Arc<T>);

impl<T> Deref for Snapshot<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

/// The sending half. Updates succeed even if there are no receivers.
#[derive(Debug, Default)]
pub struct Sender<T>(watch::Sender<Arc<T>>);

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Sender(self.0.clone())
    }
}

impl<T> Sender<T> {
    /// Creates a channel without receivers.
    pub fn new(value: T) -> Sender<T> {
        channel(value).0
    }

    /// Creates a receiver with the current value marked as seen.
    pub fn subscribe(&self) -> Receiver<T> {
        Receiver(self.0.subscribe())
    }

    /// Returns the current value.
    pub fn borrow(&self) -> Snapshot<T> {
        Snapshot(self.0.borrow().clone())
    }

    /// Notifies the receivers of a new value, and returns the previous one.
    pub fn send_replace(&self, value: T) -> Snapshot<T> {
        Snapshot(self.0.send_replace(Arc::new(value)))
    }
}

impl<T: Clone> Sender<T> {
    /// Modifies the value atomically, and notifies the receivers.
    pub fn send_modify(&self, modify: impl FnOnce(&mut T)) {
        self.0.send_modify(|value| modify(Arc::make_mut(value)));
    }

    /// Like [`Self::send_modify`], but notifies only if `modify` returns true. Returns that result.
    pub fn send_if_modified(&self, modify: impl FnOnce(&mut T) -> bool) -> bool {
        self.0.send_if_modified(|value| modify(Arc::make_mut(value)))
    }
}

impl<T: Clone + PartialEq> Sender<T> {
    /// Sets the value, and notifies the receivers only if it differs from the previous one.
    pub fn send_if_changed(&self, value: T) {
        self.send_if_modified(|old| {
            let has_changed = *old != value;
            *old = value;
            has_changed
        });
    }
}

/// The receiving half.
#[derive(Debug)]
pub struct Receiver<T>(watch::Receiver<Arc<T>>);

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Receiver(self.0.clone())
    }
}

impl<T> Receiver<T> {
    /// Returns the current value.
    pub fn borrow(&self) -> Snapshot<T> {
        Snapshot(self.0.borrow().clone())
    }

    /// Returns the current value and marks it as seen.
    pub fn borrow_and_update(&mut self) -> Snapshot<T> {
        Snapshot(self.0.borrow_and_update().clone())
    }

    /// Returns true if the current value is unseen.
    ///
    /// # Errors
    /// Fails if all senders have been dropped.
    pub fn has_changed(&self) -> Result<bool, RecvError> {
        self.0.has_changed()
    }

    /// Marks the current value as not seen.
    pub fn mark_changed(&mut self) {
        self.0.mark_changed();
    }

    /// Marks the current value as seen.
    pub fn mark_unchanged(&mut self) {
        self.0.mark_unchanged();
    }

    /// Waits for an unseen value and marks it as seen.
    ///
    /// # Errors
    /// Fails if all senders have been dropped and the last value has been seen.
    pub async fn changed(&mut self) -> Result<(), RecvError> {
        self.0.changed().await
    }

    /// Waits for a value that satisfies `condition`, starting with the current one.
    ///
    /// # Errors
    /// Fails if all senders have been dropped and the last value does not satisfy `condition`.
    pub async fn wait_for(
        &mut self,
        mut condition: impl FnMut(&T) -> bool,
    ) -> Result<Snapshot<T>, RecvError> {
        // A caller that loops on a satisfied condition must still yield to other tasks.
        tokio::task::coop::consume_budget().await;
        loop {
            if let Some(value) = Some(self.borrow_and_update()).filter(|value| condition(value)) {
                return Ok(value);
            }
            self.changed().await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_between_nested_reads_does_not_deadlock() {
        let (sender, receiver) = channel(1);
        let outer = receiver.borrow();
        sender.send_modify(|value| *value += 1);
        assert_eq!((*outer, *receiver.borrow()), (1, 2));
    }

    #[tokio::test]
    async fn wait_for_sees_change_during_condition() {
        let (sender, mut receiver) = channel(1);
        let wait = receiver.wait_for(|value| *value == 3 || *sender.send_replace(value + 1) == 0);
        assert_eq!(*wait.await.unwrap(), 3);
    }

    #[tokio::test]
    async fn wait_for_checks_last_value_after_close() {
        let (sender, mut receiver) = channel(1);
        sender.send_replace(2);
        drop(sender);
        assert!(receiver.wait_for(|value| *value == 2).await.is_ok());
        assert!(receiver.wait_for(|value| *value == 3).await.is_err());
    }
}
