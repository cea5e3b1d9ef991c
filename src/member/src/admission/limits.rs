//! Limits on the replicated state that every member holds in memory: leases, the keys of one lease,
//! the index of long keys, and users and roles.
//!
//! They are checked only here, by this member's memory. Apply never rejects for them, so members
//! with different limits stay identical, and existing data opens whatever its size.
//!
//! Measuring the state takes a scan, so a member admits a small part of a limit without one.

use std::{
    collections::HashMap,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
};

use tokio::time::Instant;

use super::Admissible;
use orrery_memory::{Refusal, limits};
use orrery_requests::{Error, Freshness, Reader};
use orrery_state_machine::View;
use orrery_storage::{KeyList, off_thread};
use orrery_tables::{auth, lease};
use orrery_types::LeaseId;

/// A subject is measured after it has grown by this part of its limit.
const UNMEASURED_DIVISOR: usize = 32;

/// A limit that was reached stays so for this many times the duration of its scan, which bounds the
/// time spent on refused requests.
const REFUSAL_FACTOR: u32 = 10;

/// What a limit applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Subject {
    Leases,
    KeysOfLease(LeaseId),
    LongKeys,
    Access,
}

/// The limits of one member.
pub(super) struct StateLimits {
    reader: Reader,
    leases: Allowance,
    long_keys: Allowance,
    access: Allowance,
    /// Number of keys that have been attached to leases.
    attached: AtomicUsize,
    /// The subjects that were last found full, and until when that is assumed.
    full: Mutex<HashMap<Subject, Instant>>,
    /// Whether `full` has a lease, which saves its lock for each put.
    has_full_lease: AtomicBool,
    /// Held during a scan.
    scan: tokio::sync::Mutex<()>,
}

/// What may be added to a [`Subject`] before it is measured again.
struct Allowance(AtomicUsize);

impl StateLimits {
    pub(super) fn new(reader: Reader) -> StateLimits {
        let allowance = |subject: Subject| Allowance(subject.allowance_max().into());
        StateLimits {
            reader,
            leases: allowance(Subject::Leases),
            long_keys: allowance(Subject::LongKeys),
            access: allowance(Subject::Access),
            attached: AtomicUsize::new(0),
            full: Mutex::default(),
            has_full_lease: AtomicBool::new(false),
            scan: tokio::sync::Mutex::new(()),
        }
    }

    /// Admits the leases that `request` grants, the keys that it attaches, and its long keys.
    pub(super) async fn admit(&self, request: &impl Admissible) -> Result<(), Error> {
        let mut to_measure = Vec::new();
        if request.grants_lease() && !self.leases.take(1) {
            to_measure.push((Subject::Leases, 1));
        }
        let mut long_bytes = 0;
        request.puts(&mut |put| {
            if put.key.len() > limits::SHORT_KEY_BYTES {
                long_bytes += put.key.len();
            }
            let Some(id) = LeaseId::from_wire(put.lease) else { return };
            let bytes = KeyList::bytes_for(&put.key, Some(id));
            if self.must_measure_keys(id, bytes) {
                to_measure.push((Subject::KeysOfLease(id), bytes));
            }
        });
        if long_bytes > 0 && !self.long_keys.take(long_bytes) {
            to_measure.push((Subject::LongKeys, long_bytes));
        }
        for (subject, amount) in to_measure {
            // Boxed, because the future is large and rarely needed.
            Box::pin(self.admit_measured(subject, amount)).await?;
        }
        Ok(())
    }

    /// Admits a user, role, permission or granted role that is encoded in `encoded_len` bytes.
    pub(super) async fn admit_access(&self, encoded_len: usize) -> Result<(), Error> {
        let bytes = auth::table::entry_bytes(encoded_len);
        if self.access.take(bytes) {
            return Ok(());
        }
        self.admit_measured(Subject::Access, bytes).await
    }

    /// There are too many leases to follow the growth of each. A key therefore causes a scan with a
    /// probability that is proportional to its size, which on average has the same effect.
    fn must_measure_keys(&self, id: LeaseId, bytes: usize) -> bool {
        let subject = Subject::KeysOfLease(id);
        // A hash without a random key keeps simulations deterministic.
        let draw = BuildHasherDefault::<DefaultHasher>::new()
            .hash_one(self.attached.fetch_add(1, Relaxed));
        draw % ((subject.max() / UNMEASURED_DIVISOR) as u64) < bytes as u64
            || self.has_full_lease.load(Relaxed) && self.full().contains_key(&subject)
    }

    async fn admit_measured(&self, subject: Subject, amount: usize) -> Result<(), Error> {
        let allowance = match subject {
            Subject::Leases => Some(&self.leases),
            Subject::LongKeys => Some(&self.long_keys),
            Subject::Access => Some(&self.access),
            Subject::KeysOfLease(_) => None,
        };
        let _scan = self.scan.lock().await;
        // Another request may have measured meanwhile.
        if allowance.is_some_and(|allowance| allowance.take(amount)) {
            return Ok(());
        }
        if self.full().get(&subject).is_some_and(|until| Instant::now() < *until) {
            return Err(subject.refusal().into());
        }
        let view = self.reader.view(Freshness::Any).await?;
        let start = Instant::now();
        let used = off_thread(move || subject.measure(&view)).await?;
        let left = subject.max().checked_sub(used.saturating_add(amount));
        if let Some(Allowance(allowance)) = allowance {
            allowance.store(left.unwrap_or(0).min(subject.allowance_max()), Relaxed);
        }
        let mut full = self.full();
        match left {
            Some(_) => full.remove(&subject),
            None => full.insert(subject, Instant::now() + start.elapsed() * REFUSAL_FACTOR),
        };
        let is_lease = |subject: &Subject| matches!(subject, Subject::KeysOfLease(_));
        self.has_full_lease.store(full.keys().any(is_lease), Relaxed);
        left.map(drop).ok_or(subject.refusal().into())
    }

    fn full(&self) -> MutexGuard<'_, HashMap<Subject, Instant>> {
        self.full.lock().expect("lock is not poisoned")
    }
}

impl Allowance {
    /// Takes `amount`, unless less is left.
    fn take(&self, amount: usize) -> bool {
        self.0.try_update(Relaxed, Relaxed, |left| left.checked_sub(amount)).is_ok()
    }
}

impl Subject {
    fn max(self) -> usize {
        match self {
            Subject::Leases => limits::leases(),
            Subject::KeysOfLease(_) => limits::deletion_bytes(),
            Subject::LongKeys => limits::long_key_bytes(),
            Subject::Access => limits::access_bytes(),
        }
    }

    fn allowance_max(self) -> usize {
        // Measuring long keys takes a flush.
        self.max() / if self == Subject::LongKeys { 4 } else { UNMEASURED_DIVISOR }
    }

    fn measure(self, view: &View) -> Result<usize, orrery_storage::Error> {
        match self {
            Subject::Leases => lease::table::count(view.keys().snapshot()),
            Subject::KeysOfLease(id) => view.lease_deletion_bytes(id),
            Subject::LongKeys => view.keys().snapshot().measure_key_index(),
            Subject::Access => auth::table::total_bytes(view.keys().snapshot()),
        }
    }

    fn refusal(self) -> Refusal {
        let max = self.max();
        match self {
            Subject::Leases => Refusal::TooMany { what: "leases", max },
            Subject::KeysOfLease(_) => Refusal::TooMuch { what: "keys on one lease", bytes: max },
            Subject::LongKeys => {
                Refusal::TooMuch { what: "revisions of keys longer than 4 KiB", bytes: max }
            }
            Subject::Access => {
                Refusal::TooMuch { what: "users, roles and permissions", bytes: max }
            }
        }
    }
}
