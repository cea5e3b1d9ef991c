//! Receiving of snapshots. A partial snapshot is retained for a while after its connection fails,
//! so that the sender can resume the transfer; see `outgoing.rs`.

use std::sync::Arc;

use futures::StreamExt;
use tokio::{sync::Mutex, time::sleep};
use tracing::info;

use super::outgoing::RESUME_WINDOW;
use crate::{
    leadership::LeaderContact,
    message::SnapshotProgress,
    transport::{IncomingSnapshot, SnapshotChunks},
};
use orrery_storage::{Import, Storage, off_thread};
use orrery_types::MemberId;

/// Receives one snapshot at a time. Cheap to clone.
#[derive(Clone)]
pub(crate) struct SnapshotReceiver {
    storage: Storage,
    contact: LeaderContact,
    partial: Arc<Mutex<Option<PartialSnapshot>>>,
}

/// A partially received snapshot.
struct PartialSnapshot {
    id: TransferId,
    import: Import,
    /// Number of interruptions so far.
    interruptions: u64,
}

/// The sender and its snapshot id. Id 0 means that the sender cannot resume.
type TransferId = (MemberId, u64);

impl SnapshotReceiver {
    pub(crate) fn new(storage: Storage, contact: LeaderContact) -> SnapshotReceiver {
        SnapshotReceiver { storage, contact, partial: Arc::default() }
    }

    /// Receives a complete snapshot alongside the current state, without installing it.
    ///
    /// # Errors
    /// Fails if the transfer does not complete. The next attempt may be able to resume it.
    pub(crate) async fn receive(
        &self,
        from: MemberId,
        transfer: IncomingSnapshot,
    ) -> Result<Import, String> {
        let this = self.clone();
        let id = (from, transfer.id);
        // Use a separate task: this future may be dropped with its connection in the middle of a
        // chunk write.
        let task = tokio::spawn(async move { this.run(id, transfer).await });
        task.await.map_err(|_| "member is stopping".to_owned())?
    }

    async fn run(self, id: TransferId, transfer: IncomingSnapshot) -> Result<Import, String> {
        let IncomingSnapshot { progress: progress_tx, mut chunks, .. } = transfer;
        // The lock is contended only while the previous connection is closing.
        let mut slot = self.partial.lock().await;
        let resumed = slot.take().filter(|partial| partial.id == id && id.1 != 0);
        let (mut import, interruptions) = match resumed {
            Some(partial) => {
                info!(from = %id.0, "resuming interrupted snapshot transfer");
                (partial.import, partial.interruptions)
            }
            None => {
                let storage = self.storage.clone();
                let result = off_thread(move || storage.begin_import()).await;
                (result.map_err(|error| error.to_string())?, 0)
            }
        };
        let (checksum, last_key) = import.progress();
        // The connection may have closed.
        let _ = progress_tx.send(SnapshotProgress { checksum, last_key });
        let interrupted = loop {
            let chunk = match next_chunk(&mut chunks).await {
                Ok(Some(chunk)) => chunk,
                Ok(None) if import.is_complete() => return Ok(import),
                Ok(None) => break "snapshot stream is incomplete".to_owned(),
                Err(error) => break error,
            };
            let result = off_thread(move || import.chunk(chunk).map(|()| import));
            import = result.await.map_err(|error| error.to_string())?;
            self.contact.record();
        };
        if id.1 != 0 {
            let interruptions = interruptions + 1;
            *slot = Some(PartialSnapshot { id, import, interruptions });
            self.schedule_expiry(id, interruptions);
        }
        Err(interrupted)
    }

    fn schedule_expiry(&self, id: TransferId, interruptions: u64) {
        let partial = Arc::downgrade(&self.partial);
        tokio::spawn(async move {
            sleep(RESUME_WINDOW).await;
            if let Some(partial) = partial.upgrade() {
                let is_same = |partial: &mut PartialSnapshot| {
                    (partial.id, partial.interruptions) == (id, interruptions)
                };
                drop(partial.lock().await.take_if(is_same));
            }
        });
    }
}

async fn next_chunk(chunks: &mut SnapshotChunks) -> Result<Option<bytes::Bytes>, String> {
    chunks.next().await.transpose().map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tokio::sync::{mpsc, oneshot};
    use tokio_stream::wrappers::ReceiverStream;

    use super::*;
    use crate::{
        message::SnapshotStart,
        snapshot::outgoing::{OutgoingSnapshot, OutgoingSnapshots},
        transport::SnapshotError,
    };
    use orrery_storage::{Location, tables::Table};
    use orrery_types::Vote;

    const FROM: MemberId = MemberId(2);

    /// Returns a snapshot of about 5 chunks.
    fn outgoing() -> OutgoingSnapshot {
        let storage = Storage::open(Location::Memory).unwrap();
        let snapshot = storage.snapshot();
        let mut batch = snapshot.batch();
        for row in 0..40u64 {
            batch.put(Table::Revisions, &row.to_be_bytes(), "x".repeat(100 << 10));
        }
        batch.write().unwrap();
        OutgoingSnapshots::new(1).create(storage.snapshot())
    }

    /// Sends up to `limit` of the chunks that the receiver lacks. Returns the number sent and
    /// whether the transfer completed.
    async fn send(
        receiver: &SnapshotReceiver,
        outgoing: &OutgoingSnapshot,
        id: u64,
        limit: usize,
    ) -> (usize, bool) {
        let (sender, chunks) = mpsc::channel(1);
        let (progress_tx, progress_rx) = oneshot::channel();
        let vote = Vote { term: 1, node: 1, committed: true };
        let start = SnapshotStart { vote, last: None, meta: Bytes::new() };
        let chunks = ReceiverStream::new(chunks);
        let transfer = IncomingSnapshot { start, id, progress: progress_tx, chunks };
        let sending = async move {
            let progress = progress_rx.await.unwrap();
            let rest = outgoing.store.export().resume(progress.checksum, &progress.last_key);
            let mut sent = 0;
            for chunk in rest {
                if sent == limit {
                    let lost = SnapshotError::Interrupted("connection lost".to_owned());
                    sender.send(Err(lost)).await.unwrap();
                    break;
                }
                sender.send(Ok(chunk.unwrap())).await.unwrap();
                sent += 1;
            }
            sent
        };
        let (sent, result) = tokio::join!(sending, receiver.receive(FROM, transfer));
        (sent, result.is_ok())
    }

    fn receiver() -> SnapshotReceiver {
        SnapshotReceiver::new(Storage::open(Location::Memory).unwrap(), LeaderContact::default())
    }

    #[tokio::test(start_paused = true)]
    async fn resumes_interrupted_transfer() {
        let (receiver, outgoing) = (receiver(), outgoing());
        let total = outgoing.store.export().count();
        assert_eq!(send(&receiver, &outgoing, 7, 2).await, (2, false));
        assert_eq!(send(&receiver, &outgoing, 7, 1).await, (1, false));
        assert_eq!(send(&receiver, &outgoing, 7, total).await, (total - 3, true));
        // After a completed transfer, the next one starts from the beginning.
        assert_eq!(send(&receiver, &outgoing, 7, total).await, (total, true));
    }

    #[tokio::test(start_paused = true)]
    async fn resume_requires_same_id_and_expires() {
        let (receiver, outgoing) = (receiver(), outgoing());
        let total = outgoing.store.export().count();
        send(&receiver, &outgoing, 7, 2).await;
        assert_eq!(send(&receiver, &outgoing, 8, total).await, (total, true), "different id");
        send(&receiver, &outgoing, 0, 2).await;
        assert_eq!(send(&receiver, &outgoing, 0, total).await, (total, true), "id 0");
        send(&receiver, &outgoing, 7, 2).await;
        sleep(RESUME_WINDOW * 2).await;
        assert!(receiver.partial.lock().await.is_none(), "partial snapshot must expire");
        assert_eq!(send(&receiver, &outgoing, 7, total).await, (total, true));
    }
}
