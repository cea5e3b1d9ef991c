//! The account of all memory that clients cause, and the rules by which it admits a charge.
//!
//! The more a connection already holds, the earlier it is turned away, so heavy clients cannot take
//! the last memory from light ones. With 256 MiB, the account has 96 MiB:
//!
//! | The connection's calls hold | Admitted while the account holds at most |
//! | --- | --- |
//! | up to 64 KiB | 15/16: 90 MiB |
//! | up to 1/48: 2 MiB | 7/8: 84 MiB |
//! | up to 1/2, or more in one charge | 3/4: 72 MiB |
//!
//! What stays until a client releases it can fill only half of the account, so waiting helps a
//! call. The last sixteenth is the reserve, which does not depend on the other charges.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{sync::Notify, time::Instant};

/// What a light connection holds at most, of each class.
pub(crate) const LIGHT_BYTES: usize = 64 << 10;

/// Enough to read most lists only once, and small compared to a member's other memory use.
const CACHE_BYTES_MAX: usize = 64 << 20;

/// What a charge is for, which decides when it is admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// Requests and responses, which end by themselves.
    Call,
    /// Connections, streams and watchers, which stay until their client closes them.
    Lasting,
    /// Health probes, status and lease renewals that no other class has admitted.
    Reserve,
    /// Streams of lease renewals that no other class has admitted. They get half of the reserve.
    LastingReserve,
    /// Copies that save work, and are made only while memory is plentiful.
    Cache,
}

/// The number of [`Class`]es.
pub(crate) const CLASSES: usize = 5;

/// Why a request was turned away. It has had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The same request may succeed once others have ended.
    #[error(
        "too many requests: this one does not fit into the member's memory at present; retry \
         later, or give the member more memory"
    )]
    Busy,
    /// One call may hold only this many bytes.
    #[error(
        "the request or its response does not fit into the member's memory: the limit is {} MiB; \
         select fewer keys, or give the member more memory", .0 >> 20
    )]
    TooLarge(usize),
    /// There may be only `max` of `what`.
    #[error("too many {what}: the limit is {max}; to raise it, give the member more memory")]
    TooMany { what: &'static str, max: usize },
    /// All of `what` may take only `bytes`.
    #[error(
        "too many {what}: the limit is {} MiB; to raise it, give the member more memory",
        .bytes >> 20
    )]
    TooMuch { what: &'static str, bytes: usize },
}

/// The state of an account, for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    pub size_bytes: usize,
    pub used_bytes: usize,
    /// Calls, streams and watchers that were turned away.
    pub refusals: u64,
}

/// Counts the memory of all clients. They are charged through a [`Share`](crate::Share).
#[derive(Debug, Default)]
pub struct Account {
    size: AtomicUsize,
    /// Bytes by [`Class`].
    pub(crate) charged: [AtomicUsize; CLASSES],
    pub(crate) events: AtomicUsize,
    refusals: AtomicU64,
    last_shortage: Mutex<Option<Instant>>,
    /// Notified whenever a charge fails because of what other connections hold.
    pub(crate) shortage: Notify,
}

impl Account {
    /// Returns an empty account of `size` bytes.
    pub fn new(size: usize) -> Account {
        Account { size: size.into(), ..Account::default() }
    }

    /// Returns the size in bytes.
    pub fn size(&self) -> usize {
        self.size.load(Relaxed)
    }

    /// Returns the largest charge of a call, in bytes.
    pub fn call_bytes_max(&self) -> usize {
        self.size() / 16 * 11
    }

    /// Returns the current state.
    pub fn usage(&self) -> Usage {
        let refusals = self.refusals.load(Relaxed);
        Usage { size_bytes: self.size(), used_bytes: self.used(), refusals }
    }

    /// Counts a refusal that is sent to a client.
    pub fn count_refusal(&self) {
        self.refusals.fetch_add(1, Relaxed);
    }

    /// Returns whether the account would be at most a quarter full with `bytes` more.
    pub fn has_plenty_for(&self, bytes: usize) -> bool {
        self.used().saturating_add(bytes) <= self.size() / 4
    }

    /// Returns whether a charge has failed within `period` because the account was full.
    pub fn was_short_within(&self, period: Duration) -> bool {
        let last = *self.last_shortage.lock().expect("lock is not poisoned");
        last.is_some_and(|last| last.elapsed() < period)
    }

    pub(crate) fn resize(&self, size: usize) {
        self.size.store(size, Relaxed);
    }

    /// Returns whether heavy connections are turned away.
    pub(crate) fn is_crowded(&self) -> bool {
        self.used() > self.size() / 4 * 3
    }

    /// Records that a client waits, or is turned away, because the account is full.
    pub fn note_shortage(&self) {
        *self.last_shortage.lock().expect("lock is not poisoned") = Some(Instant::now());
        self.shortage.notify_waiters();
    }

    /// Decides whether a charge of `class` may grow by `added` to `total` bytes, while its
    /// connection holds `held` of that class. Concurrent checks may together exceed a threshold by
    /// one charge per thread.
    pub(crate) fn check(
        &self,
        class: Class,
        held: usize,
        added: usize,
        total: usize,
    ) -> Result<(), Refusal> {
        let size = self.size();
        if total > self.call_bytes_max() {
            return Err(Refusal::TooLarge(self.call_bytes_max()));
        }
        let held = held + added;
        let of_class = self.charged[class as usize].load(Relaxed) + added;
        let within = |is_within| if is_within { Ok(()) } else { Err(Refusal::Busy) };
        let ceiling = match class {
            Class::Call if held <= LIGHT_BYTES => size / 16 * 15,
            Class::Call if held <= size / 48 => size / 8 * 7,
            Class::Call if held <= size / 2 || held - total <= size / 48 => size / 4 * 3,
            Class::Call => return Err(Refusal::Busy),
            Class::Lasting if held > size / 4 => {
                let what = "streams and watchers on this connection";
                return Err(Refusal::TooMuch { what, bytes: size / 4 });
            }
            Class::Lasting => {
                // The connection's own charge is of this class too.
                let is_light = held <= crate::limits::CONNECTION_BYTES + LIGHT_BYTES;
                let bytes = if is_light { size / 2 } else { size / 8 * 3 };
                if of_class > bytes {
                    let what = "connections, streams and watchers";
                    return Err(Refusal::TooMuch { what, bytes });
                }
                if is_light { size / 16 * 15 } else { size / 8 * 7 }
            }
            Class::Reserve | Class::LastingReserve => {
                return within(held <= LIGHT_BYTES && of_class <= size / 32);
            }
            Class::Cache => {
                let max = CACHE_BYTES_MAX.min(size / 6).min(crate::target() / 16);
                return within(of_class <= max && self.used() + added <= size / 2);
            }
        };
        within(self.used() + added <= ceiling).inspect_err(|_| self.note_shortage())
    }

    fn used(&self) -> usize {
        self.charged.iter().chain([&self.events]).map(|bytes| bytes.load(Relaxed)).sum()
    }
}
