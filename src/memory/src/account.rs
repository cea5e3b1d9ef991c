//! The account of all memory that clients cause, and the rules by which it admits a charge.
//!
//! The more a connection already holds, the earlier it is turned away, so heavy clients cannot take
//! the last memory from light ones. With 256 MiB, the account has 96 MiB:
//!
//! | The connection's calls hold | Admitted while the account holds at most |
//! | --- | --- |
//! | up to 16 KiB | always: the limit on connections bounds that to 6 MiB |
//! | up to 64 KiB | 15/16: 90 MiB |
//! | up to 1/20: 4.8 MiB | 7/8: 84 MiB |
//! | up to 1/2, or more in one charge; any long response | 3/4: 72 MiB |
//!
//! What stays until a client releases it can fill only half of the account, so waiting helps a
//! call. The last sixteenth is the reserve, which does not depend on the other charges.
//!
//! What the process holds beyond its charges and half of its limit counts as a charge too.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{sync::Notify, time::Instant};

use crate::resident::{Measure, Uncharged};

/// What a light connection holds at most, of each class.
pub(crate) const LIGHT_BYTES: usize = 64 << 10;

/// One small call. Thousands of light connections could otherwise refuse each other's only one.
const SMALL_CALL_BYTES: usize = 16 << 10;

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
    /// Tables that a connection has grown for its calls, and keeps until it closes. They exist
    /// before they are charged, so they are always admitted, and limited by closing connections.
    Retained,
}

/// The number of [`Class`]es.
pub(crate) const CLASSES: usize = 6;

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
    /// The part of `used_bytes` that is measured instead of charged.
    pub excess_bytes: usize,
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
    uncharged: Option<Uncharged>,
    refusals: AtomicU64,
    last_shortage: Mutex<Option<Instant>>,
    /// Notified whenever a charge fails because of what other connections hold.
    pub(crate) shortage: Notify,
    /// See [`Account::retention_is_high`].
    retention: Notify,
}

impl Account {
    /// Returns an empty account of `size` bytes.
    pub fn new(size: usize) -> Account {
        Account { size: size.into(), ..Account::default() }
    }

    /// Like [`Account::new`], for 3/8 of the limit of a process whose memory `measure` returns.
    pub(crate) fn measuring(size: usize, measure: Measure) -> Account {
        Account { uncharged: Some(Uncharged::new(measure)), ..Account::new(size) }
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
        let charged = self.charged_bytes();
        let excess_bytes = self.excess_bytes(charged);
        Usage {
            size_bytes: self.size(),
            used_bytes: charged + excess_bytes,
            excess_bytes,
            refusals,
        }
    }

    /// Counts a refusal that is sent to a client.
    pub fn count_refusal(&self) {
        self.refusals.fetch_add(1, Relaxed);
    }

    /// Returns whether the charges would take at most a quarter of the account with `bytes` more.
    pub fn has_plenty_for(&self, bytes: usize) -> bool {
        self.charged_bytes().saturating_add(bytes) <= self.size() / 4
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
        !self.fits(0, self.heavy_ceiling())
    }

    /// Checks that a response which takes as long as its client likes may get `bytes` more.
    ///
    /// # Errors
    /// Fails if that would leave too little for short calls.
    pub fn check_long_response(&self, bytes: usize) -> Result<(), Refusal> {
        self.check_fits(bytes, self.heavy_ceiling())
    }

    /// Records that a client waits, or is turned away, because the account is full.
    pub fn note_shortage(&self) {
        *self.last_shortage.lock().expect("lock is not poisoned") = Some(Instant::now());
        self.shortage.notify_waiters();
        if self.retained_bytes() > self.size() / 8 {
            self.retention.notify_waiters();
        }
    }

    /// Returns the bytes of [`Class::Retained`].
    pub fn retained_bytes(&self) -> usize {
        self.charged[Class::Retained as usize].load(Relaxed)
    }

    /// Resolves when [`Class::Retained`] has over an eighth of the account during a shortage, or
    /// grows beyond a quarter.
    pub async fn retention_is_high(&self) {
        self.retention.notified().await;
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
            Class::Call if held <= SMALL_CALL_BYTES.min(size / 4096) => return Ok(()),
            Class::Call if held <= LIGHT_BYTES => size / 16 * 15,
            Class::Call if held <= size / 20 => size / 8 * 7,
            Class::Call if held <= size / 2 || held - total <= size / 20 => self.heavy_ceiling(),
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
            Class::Retained => {
                if of_class > size / 4 {
                    self.retention.notify_waiters();
                }
                return Ok(());
            }
            Class::Cache => {
                let max = CACHE_BYTES_MAX.min(size / 6).min(crate::target() / 16);
                return within(of_class <= max && self.fits(added, size / 2));
            }
        };
        self.check_fits(added, ceiling)
    }

    /// Returns the bytes up to which heavy connections and long responses are admitted.
    fn heavy_ceiling(&self) -> usize {
        self.size() / 4 * 3
    }

    fn check_fits(&self, added: usize, ceiling: usize) -> Result<(), Refusal> {
        if self.fits(added, ceiling) {
            return Ok(());
        }
        self.note_shortage();
        Err(Refusal::Busy)
    }

    /// Returns whether the account would hold at most `ceiling` bytes with `added` more.
    fn fits(&self, added: usize, ceiling: usize) -> bool {
        let charged = self.charged_bytes();
        let room = ceiling.checked_sub(charged.saturating_add(added));
        // A member with few charges is spared the measurement.
        room.is_some_and(|room| room >= self.excess_max() || room >= self.excess_bytes(charged))
    }

    /// Returns what the process holds beyond the `charged` bytes and half of its limit.
    fn excess_bytes(&self, charged: usize) -> usize {
        let excess = |uncharged: &Uncharged| uncharged.excess_bytes(charged, self.size() / 3 * 4);
        self.uncharged.as_ref().map_or(0, excess).min(self.excess_max())
    }

    /// Returns the most that counts without a charge. It leaves an eighth of the account to heavy
    /// connections, because the allocator may hold free memory that they would reuse.
    fn excess_max(&self) -> usize {
        self.size() / 8 * 5
    }

    fn charged_bytes(&self) -> usize {
        self.charged.iter().chain([&self.events]).map(|bytes| bytes.load(Relaxed)).sum()
    }
}
