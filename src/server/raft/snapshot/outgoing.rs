//! Pictures of the store, to be sent to members that lack more than the log has.
//!
//! A connection may break when gigabytes have gone over it. Both sides then keep what they have for
//! a while: this one the picture, the other one the part that came (`arrivals.rs`). The picture's
//! name tells them that the two belong together, and only the rest is sent.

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

/// How long either side keeps what it has of an interrupted snapshot, and the leader the log for a
/// member that was catching up: as long as a host needs to restart its network. It takes space on
/// both disks.
pub(crate) const KEPT_FOR: Duration = Duration::from_secs(60);

/// The store as it was at one moment. Clones share it.
#[derive(Clone)]
pub(crate) struct Picture {
    pub(crate) store: Arc<storage::Snapshot>,
    /// Unlike that of any other picture of this member, even from before a restart.
    pub(crate) name: u64,
}

/// Makes pictures, and keeps one whose sending was interrupted. Clones share it.
#[derive(Clone)]
pub(crate) struct Pictures(Arc<Shared>);

struct Shared {
    next_name: AtomicU64,
    being_sent: AtomicUsize,
    interrupted: Mutex<Option<Interrupted>>,
}

/// Counts as a picture that is being sent.
pub(crate) struct Sending(Arc<Shared>);

impl Drop for Sending {
    fn drop(&mut self) {
        self.0.being_sent.fetch_sub(1, Ordering::Relaxed);
    }
}

struct Interrupted {
    picture: Picture,
    last: LogId,
    /// Which interruption this was.
    number: u64,
}

impl Pictures {
    /// `seed` is random, and differs after each start.
    pub(crate) fn new(seed: u64) -> Pictures {
        let (next_name, being_sent) = (AtomicU64::new(seed), AtomicUsize::new(0));
        Pictures(Arc::new(Shared { next_name, being_sent, interrupted: Mutex::default() }))
    }

    pub(crate) fn make(&self, store: storage::Snapshot) -> Picture {
        // Zero stands for no name.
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

    /// Keeps a picture of the state at `last`, of which a part has arrived.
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

    /// All of it has arrived.
    pub(crate) fn forget(&self, picture: &Picture) {
        self.lock().take_if(|kept| kept.picture.name == picture.name);
    }

    /// The interrupted picture, if the log still has all that follows it.
    pub(crate) fn interrupted(&self, purged: Option<LogId>) -> Option<Picture> {
        let kept = self.lock();
        let kept = kept.as_ref()?;
        let follows = purged.is_none_or(|purged| purged.index <= kept.last.index);
        follows.then(|| kept.picture.clone())
    }

    pub(crate) fn are_waited_for(&self) -> bool {
        self.lock().is_some()
    }

    /// A panic elsewhere is no reason to panic here: each change is one assignment.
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
        assert_eq!(name(Some(at(8))), None, "an entry that follows it is gone");

        // Interrupted once more, it is kept from then on.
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
