//! A watch channel whose readers hold no lock. (Watches of keys are the server's `watch` module.)
//!
//! The guard of `tokio::sync::watch` is a read lock, and as a temporary it lives to the end of its
//! statement. A second read in that statement deadlocks as soon as a writer arrives in between.
//! Here a reader gets a snapshot, and a writer copies the value if a snapshot of it is still in
//! use. Only the closure of a modification runs under the lock; it must not use its own channel.

use std::{ops::Deref, sync::Arc};

use tokio::sync::watch::{self, error::RecvError};

/// A channel with its initial value, which counts as seen.
pub fn channel<T>(value: T) -> (Sender<T>, Receiver<T>) {
    let (sender, receiver) = watch::channel(Arc::new(value));
    (Sender(sender), Receiver(receiver))
}

/// The value at the time of a read. It is not `Clone`, so `clone` copies the value.
#[derive(Debug)]
pub struct Snapshot<T>(Arc<T>);

impl<T> Deref for Snapshot<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

/// Sets the value, with or without receivers.
#[derive(Debug, Default)]
pub struct Sender<T>(watch::Sender<Arc<T>>);

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Sender(self.0.clone())
    }
}

impl<T> Sender<T> {
    /// A channel without receivers.
    pub fn new(value: T) -> Sender<T> {
        channel(value).0
    }

    /// A receiver that has seen the current value.
    pub fn subscribe(&self) -> Receiver<T> {
        Receiver(self.0.subscribe())
    }

    /// The current value.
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

    /// The same, but notifies only if `modify` returns true, and returns whether it did.
    pub fn send_if_modified(&self, modify: impl FnOnce(&mut T) -> bool) -> bool {
        self.0.send_if_modified(|value| modify(Arc::make_mut(value)))
    }
}

/// Reads the value, and waits for changes.
#[derive(Debug)]
pub struct Receiver<T>(watch::Receiver<Arc<T>>);

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Receiver(self.0.clone())
    }
}

impl<T> Receiver<T> {
    /// The current value.
    pub fn borrow(&self) -> Snapshot<T> {
        Snapshot(self.0.borrow().clone())
    }

    /// The current value, which is marked as seen.
    pub fn borrow_and_update(&mut self) -> Snapshot<T> {
        Snapshot(self.0.borrow_and_update().clone())
    }

    /// Whether the current value has not been seen.
    ///
    /// # Errors
    /// All senders have been dropped.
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

    /// Waits for a value that has not been seen, and marks it as seen.
    ///
    /// # Errors
    /// All senders have been dropped, and the last value has been seen.
    pub async fn changed(&mut self) -> Result<(), RecvError> {
        self.0.changed().await
    }

    /// Waits for a value that satisfies `condition`, beginning with the current one.
    ///
    /// # Errors
    /// All senders have been dropped, and the last value does not satisfy it.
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
    fn a_write_between_two_nested_reads_does_not_deadlock() {
        let (sender, receiver) = channel(1);
        let outer = receiver.borrow();
        sender.send_modify(|value| *value += 1);
        assert_eq!((*outer, *receiver.borrow()), (1, 2));
    }

    #[tokio::test]
    async fn a_change_during_the_condition_is_not_missed() {
        let (sender, mut receiver) = channel(1);
        let found = receiver.wait_for(|value| *value == 3 || *sender.send_replace(value + 1) == 0);
        assert_eq!(*found.await.unwrap(), 3);
    }

    #[tokio::test]
    async fn the_last_value_is_checked_after_the_sender_is_dropped() {
        let (sender, mut receiver) = channel(1);
        sender.send_replace(2);
        drop(sender);
        assert!(receiver.wait_for(|value| *value == 2).await.is_ok());
        assert!(receiver.wait_for(|value| *value == 3).await.is_err());
    }
}
