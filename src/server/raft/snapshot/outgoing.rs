//! Outgoing snapshots, for followers that need entries already purged from the log.
//!
//! Transfers are resumable, because a connection can break after gigabytes have been sent. For a
//! limited time the sender retains the snapshot and the receiver retains the partial data
//! (`arrivals.rs`). If the snapshot IDs match on the next attempt, only the remainder is sent.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use tokio::time::sleep;

use crate::storage;
use base::types::LogId;

/// Time for which both sides retain an interrupted snapshot, and the leader retains the log for a
/// follower that was catching up. Long enough for a host to restart its network. Retention costs
/// disk space on both sides.
pub(crate) const KEPT_FOR: Duration = Duration::from_secs(60);

/// A point-in-time snapshot of the store. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Picture {
    pub(crate) store: Arc<storage::Snapshot>,
    /// Unique among this member's snapshots, even across restarts.
    pub(crate) name: u64,
}

/// Creates snapshots and retains the most recently interrupted one. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Pictures(Arc<Shared>);

struct Shared {
    next_name: AtomicU64,
    being_sent: AtomicUsize,
    interrupted: Mutex<Option<Interrupted>>,
}

/// Counts a transfer as in progress until dropped.
pub(crate) struct Sending(Arc<Shared>);

impl Drop for Sending {
    fn drop(&mut self) {
        self.0.being_sent.fetch_sub(1, Ordering::Relaxed);
    }
}

struct Interrupted {
    picture: Picture,
    last: LogId,
    /// Identifies this interruption, so that an earlier expiry timer does not remove it.
    number: u64,
}

impl Pictures {
    /// `seed` must be random and different on each start.
    pub(crate) fn new(seed: u64) -> Pictures {
        let (next_name, being_sent) = (AtomicU64::new(seed), AtomicUsize::new(0));
        Pictures(Arc::new(Shared { next_name, being_sent, interrupted: Mutex::default() }))
    }

    pub(crate) fn make(&self, store: storage::Snapshot) -> Picture {
        // ID 0 means "no ID".
        let name = self.0.next_name.fetch_add(1, Ordering::Relaxed).max(1);
        Picture { store: Arc::new(store), name }
    }

    pub(crate) fn begin_sending(&self) -> Sending {
        self.0.being_sent.fetch_add(1, Ordering::Relaxed);
        Sending(self.0.clone())
    }

    pub(crate) fn are_being_sent(&self) -> bool {
        self.0.being_sent.load(Ordering::Relaxed) > 0
    }

    /// Retains a partially sent snapshot of the state at `last` for `RESUME_WINDOW`.
    pub(crate) fn keep(&self, picture: Picture, last: LogId) {
        let number = self.0.next_name.fetch_add(1, Ordering::Relaxed);
        *self.lock() = Some(Interrupted { picture, last, number });
        let shared = Arc::downgrade(&self.0);
        tokio::spawn(async move {
            sleep(KEPT_FOR).await;
            if let Some(shared) = shared.upgrade() {
                Pictures(shared).lock().take_if(|kept| kept.number == number);
            }
        });
    }

    /// Releases a snapshot whose transfer has completed.
    pub(crate) fn forget(&self, picture: &Picture) {
        self.lock().take_if(|kept| kept.picture.name == picture.name);
    }

    /// Returns the interrupted snapshot, provided that the log still has all entries after it.
    pub(crate) fn interrupted(&self, purged: Option<LogId>) -> Option<Picture> {
        let kept = self.lock();
        let kept = kept.as_ref()?;
        let follows = purged.is_none_or(|purged| purged.index <= kept.last.index);
        follows.then(|| kept.picture.clone())
    }

    pub(crate) fn are_waited_for(&self) -> bool {
        self.lock().is_some()
    }

    /// Ignores poisoning, which is safe because every update is a single assignment.
    fn lock(&self) -> MutexGuard<'_, Option<Interrupted>> {
        self.0.interrupted.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::{Place, Storage};

    fn at(index: u64) -> LogId {
        LogId { term: 1, node: 1, index }
    }

    #[tokio::test(start_paused = true)]
    async fn an_interrupted_picture_is_gone_on_with_for_a_while() {
        let storage = Storage::open(Place::Memory).unwrap();
        let pictures = Pictures::new(0);
        let picture = pictures.make(storage.snapshot());
        assert!(pictures.interrupted(None).is_none());
        pictures.keep(picture.clone(), at(7));
        let name = |purged| pictures.interrupted(purged).map(|picture| picture.name);
        assert_eq!([name(None), name(Some(at(7)))], [Some(picture.name); 2]);
        assert_eq!(name(Some(at(8))), None, "next entry was purged");

        // A second interruption restarts the window.
        sleep(KEPT_FOR / 2).await;
        pictures.keep(picture.clone(), at(7));
        sleep(KEPT_FOR * 3 / 4).await;
        assert_eq!(name(None), Some(picture.name));
        sleep(KEPT_FOR / 2).await;
        assert!(!pictures.are_waited_for());

        pictures.keep(picture.clone(), at(7));
        pictures.forget(&pictures.make(storage.snapshot()));
        assert!(pictures.are_waited_for());
        pictures.forget(&picture);
        assert!(!pictures.are_waited_for());
    }
}
