//! What one connection holds of the account.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    sync::Mutex,
    time::{sleep, timeout},
};

use crate::account::{Account, CLASSES, Class, LIGHT_BYTES, Refusal};

/// While memory is short, a client may leave a response unread or a request unfinished for this
/// long. Shorter than [`WAIT_MAX`], so that waiting calls get its memory.
pub const STALL_TIME: Duration = Duration::from_secs(3);

/// A client that reads or sends this much within [`STALL_TIME`] is slow, but not stalled.
pub const PROGRESS_BYTES_MIN: usize = 64 << 10;

/// Time for which a call waits for memory. Equals etcd's request timeout without elections.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The first and the longest delay between the attempts of a waiting call. Polling keeps the
/// release of a charge free of locks.
const RETRY_MIN: Duration = Duration::from_millis(1);
const RETRY_MAX: Duration = Duration::from_millis(32);

/// The charges of one connection. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Share(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    account: &'static Account,
    /// Bytes by [`Class`].
    held: [AtomicUsize; CLASSES],
    /// Open calls that were not admitted, and those that were.
    calls: [AtomicUsize; 2],
    /// Total bytes that have begun, and that have ceased, to wait for the client.
    queued: AtomicUsize,
    dequeued: AtomicUsize,
    /// Total bytes written to the socket.
    written: AtomicUsize,
    /// Held by the one waiting call that polls.
    turn: Mutex<()>,
}

/// Bytes of the account, which are returned on drop.
#[derive(Debug)]
pub struct Charge {
    share: Share,
    class: Class,
    bytes: usize,
}

/// A call that counts as open until it is dropped.
#[derive(Debug)]
pub struct OpenCall {
    share: Share,
    is_admitted: bool,
}

/// The open calls of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Calls {
    pub admitted: usize,
    /// Includes those whose refusal is being sent.
    pub all: usize,
}

impl Share {
    /// Returns the share of a new connection.
    pub fn new(account: &'static Account) -> Share {
        Share(Arc::new(Inner {
            account,
            held: Default::default(),
            calls: Default::default(),
            queued: AtomicUsize::new(0),
            dequeued: AtomicUsize::new(0),
            written: AtomicUsize::new(0),
            turn: Mutex::new(()),
        }))
    }

    /// Returns the account that this is a share of.
    pub fn account(&self) -> &'static Account {
        self.0.account
    }

    /// Returns a charge of no bytes yet.
    pub fn empty(&self, class: Class) -> Charge {
        Charge { share: self.clone(), class, bytes: 0 }
    }

    /// Charges `bytes` without waiting.
    ///
    /// # Errors
    /// Fails if the account does not admit them.
    pub fn charge(&self, class: Class, bytes: usize) -> Result<Charge, Refusal> {
        let mut charge = self.empty(class);
        charge.resize(bytes)?;
        Ok(charge)
    }

    /// Repeats `attempt` for a few seconds while the account is busy. The calls of a connection
    /// wait in order.
    ///
    /// # Errors
    /// Fails with the last refusal.
    pub async fn wait(
        &self,
        mut attempt: impl FnMut() -> Result<(), Refusal>,
    ) -> Result<(), Refusal> {
        let poll = async {
            let _turn = self.0.turn.lock().await;
            let mut delay = RETRY_MIN;
            loop {
                match attempt() {
                    Err(Refusal::Busy) => sleep(delay).await,
                    result => return result,
                }
                delay = RETRY_MAX.min(2 * delay);
            }
        };
        timeout(WAIT_MAX, poll).await.unwrap_or(Err(Refusal::Busy))
    }

    /// Counts a call until the result is dropped.
    pub fn open_call(&self, is_admitted: bool) -> OpenCall {
        self.0.calls[usize::from(is_admitted)].fetch_add(1, Relaxed);
        OpenCall { share: self.clone(), is_admitted }
    }

    /// Returns the numbers of open calls.
    pub fn calls(&self) -> Calls {
        let [refused, admitted] = self.0.calls.each_ref().map(|calls| calls.load(Relaxed));
        Calls { admitted, all: admitted + refused }
    }

    /// Records that `bytes` stay in memory until the client reads or completes them.
    pub fn enqueue(&self, bytes: usize) {
        self.0.queued.fetch_add(bytes, Relaxed);
    }

    /// Ends a [`Share::enqueue`].
    pub fn dequeue(&self, bytes: usize) {
        self.0.dequeued.fetch_add(bytes, Relaxed);
    }

    /// Records a write to the connection's socket.
    pub fn record_write(&self, bytes: usize) {
        self.0.written.fetch_add(bytes, Relaxed);
    }

    /// Returns whether the client is behind with reading while the account is crowded.
    pub fn is_backed_up(&self) -> bool {
        let dequeued = self.0.dequeued.load(Relaxed);
        let unsent = self.0.queued.load(Relaxed).saturating_sub(dequeued);
        unsent > LIGHT_BYTES && self.0.account.is_crowded()
    }

    /// Resolves when the connection must close: others need memory, and its client has left what
    /// is queued for it in memory for [`STALL_TIME`].
    pub async fn stalled(&self) {
        let Inner { account, queued, dequeued, written, .. } = &*self.0;
        loop {
            account.shortage.notified().await;
            let due = queued.load(Relaxed);
            let written_before = written.load(Relaxed);
            sleep(STALL_TIME).await;
            if dequeued.load(Relaxed) < due
                && written.load(Relaxed) - written_before < PROGRESS_BYTES_MIN
                && account.was_short_within(STALL_TIME)
            {
                return;
            }
        }
    }
}

impl Charge {
    /// Returns the size in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the size to `bytes`.
    ///
    /// # Errors
    /// Fails, and changes nothing, if the account does not admit the growth.
    pub fn resize(&mut self, bytes: usize) -> Result<(), Refusal> {
        if bytes > self.bytes {
            let Inner { account, held, .. } = &*self.share.0;
            let held = held[self.class as usize].load(Relaxed);
            account.check(self.class, held, bytes - self.bytes, bytes)?;
        }
        self.force(bytes);
        Ok(())
    }

    /// Changes the size to `bytes` that are already allocated, whatever the account holds.
    pub fn force(&mut self, bytes: usize) {
        if bytes == self.bytes {
            return;
        }
        let Inner { account, held, .. } = &*self.share.0;
        for counters in [held, &account.charged] {
            // The addition wraps around, and so subtracts when the charge shrinks.
            counters[self.class as usize].fetch_add(bytes.wrapping_sub(self.bytes), Relaxed);
        }
        self.bytes = bytes;
    }
}

impl OpenCall {
    /// Returns the share of the call's connection.
    pub fn share(&self) -> &Share {
        &self.share
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.share.0.calls[usize::from(self.is_admitted)].fetch_sub(1, Relaxed);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.force(0);
    }
}

#[cfg(test)]
mod tests;
