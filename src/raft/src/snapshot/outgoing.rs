//! Outgoing snapshots, for followers that need entries already purged from the log.
//!
//! Transfers are resumable, because a connection can break after gigabytes have been sent. For a
//! limited time the sender retains the snapshot and the receiver retains the partial data
//! (`receiver.rs`). If the snapshot IDs match on the next attempt, only the remainder is sent.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use tokio::time::sleep;

use orrery_types::LogId;

/// Time for which both sides retain an interrupted snapshot, and the leader retains the log for a
/// follower that was catching up. Long enough for a host to restart its network. Retention costs
/// disk space on both sides.
pub(crate) const RESUME_WINDOW: Duration = Duration::from_secs(60);

/// A point-in-time snapshot of the store. Cheap to clone.
#[derive(Clone)]
pub(crate) struct OutgoingSnapshot {
    pub(crate) store: Arc<orrery_storage::Snapshot>,
    /// Unique among this member's snapshots, even across restarts.
    pub(crate) id: u64,
}

/// Creates snapshots and retains the most recently interrupted one. Cheap to clone.
#[derive(Clone)]
pub(crate) struct OutgoingSnapshots(Arc<Inner>);

struct Inner {
    next_id: AtomicU64,
    sending: AtomicUsize,
    interrupted: Mutex<Option<InterruptedSend>>,
}

/// Counts a transfer as in progress until dropped.
pub(crate) struct SendGuard(Arc<Inner>);

impl Drop for SendGuard {
    fn drop(&mut self) {
        self.0.sending.fetch_sub(1, Ordering::Relaxed);
    }
}

struct InterruptedSend {
    snapshot: OutgoingSnapshot,
    last: LogId,
    /// Identifies this interruption, so that an earlier expiry timer does not remove it.
    seq: u64,
}

impl OutgoingSnapshots {
    /// `seed` must be random and different on each start.
    pub(crate) fn new(seed: u64) -> OutgoingSnapshots {
        let next_id = AtomicU64::new(seed);
        let sending = AtomicUsize::new(0);
        OutgoingSnapshots(Arc::new(Inner { next_id, sending, interrupted: Mutex::default() }))
    }

    pub(crate) fn create(&self, store: orrery_storage::Snapshot) -> OutgoingSnapshot {
        // ID 0 means "no ID".
        let id = self.0.next_id.fetch_add(1, Ordering::Relaxed).max(1);
        OutgoingSnapshot { store: Arc::new(store), id }
    }

    pub(crate) fn begin_send(&self) -> SendGuard {
        self.0.sending.fetch_add(1, Ordering::Relaxed);
        SendGuard(self.0.clone())
    }

    pub(crate) fn is_sending(&self) -> bool {
        self.0.sending.load(Ordering::Relaxed) > 0
    }

    /// Retains a partially sent snapshot of the state at `last` for `RESUME_WINDOW`.
    pub(crate) fn retain(&self, snapshot: OutgoingSnapshot, last: LogId) {
        let seq = self.0.next_id.fetch_add(1, Ordering::Relaxed);
        *self.lock() = Some(InterruptedSend { snapshot, last, seq });
        let inner = Arc::downgrade(&self.0);
        tokio::spawn(async move {
            sleep(RESUME_WINDOW).await;
            if let Some(inner) = inner.upgrade() {
                OutgoingSnapshots(inner).lock().take_if(|retained| retained.seq == seq);
            }
        });
    }

    /// Releases a snapshot whose transfer has completed or cannot be resumed.
    pub(crate) fn release(&self, snapshot: &OutgoingSnapshot) {
        self.lock().take_if(|retained| retained.snapshot.id == snapshot.id);
    }

    /// Returns the interrupted snapshot, provided that the log still has all entries after it.
    pub(crate) fn resumable(&self, purged: Option<LogId>) -> Option<OutgoingSnapshot> {
        let retained = self.lock();
        let retained = retained.as_ref()?;
        let contiguous = purged.is_none_or(|purged| purged.index <= retained.last.index);
        contiguous.then(|| retained.snapshot.clone())
    }

    pub(crate) fn has_interrupted(&self) -> bool {
        self.lock().is_some()
    }

    /// Ignores poisoning, which is safe because every update is a single assignment.
    fn lock(&self) -> MutexGuard<'_, Option<InterruptedSend>> {
        self.0.interrupted.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_storage::{Location, Storage};

    fn log_id(index: u64) -> LogId {
        LogId { term: 1, node: 1, index }
    }

    #[tokio::test(start_paused = true)]
    async fn interrupted_snapshot_is_resumable_until_expiry() {
        let storage = Storage::open(Location::Memory).unwrap();
        let snapshots = OutgoingSnapshots::new(0);
        let snapshot = snapshots.create(storage.snapshot());
        assert!(snapshots.resumable(None).is_none());
        snapshots.retain(snapshot.clone(), log_id(7));
        let id = |purged| snapshots.resumable(purged).map(|snapshot| snapshot.id);
        assert_eq!([id(None), id(Some(log_id(7)))], [Some(snapshot.id); 2]);
        assert_eq!(id(Some(log_id(8))), None, "next entry was purged");

        // A second interruption restarts the window.
        sleep(RESUME_WINDOW / 2).await;
        snapshots.retain(snapshot.clone(), log_id(7));
        sleep(RESUME_WINDOW * 3 / 4).await;
        assert_eq!(id(None), Some(snapshot.id));
        sleep(RESUME_WINDOW / 2).await;
        assert!(!snapshots.has_interrupted());

        snapshots.retain(snapshot.clone(), log_id(7));
        snapshots.release(&snapshots.create(storage.snapshot()));
        assert!(snapshots.has_interrupted());
        snapshots.release(&snapshot);
        assert!(!snapshots.has_interrupted());
    }
}
