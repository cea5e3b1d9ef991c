//! Receiving of snapshots. A partial snapshot is retained for a while after its connection fails,
//! so that the sender can resume the transfer; see `pictures.rs`.

use std::sync::Arc;

use futures::StreamExt;
use tokio::{sync::Mutex, time::sleep};
use tracing::info;

use super::outgoing::KEPT_FOR;
use crate::{
    raft::{
        leadership::Heard,
        message::SnapshotHeld,
        transport::{Arriving, SnapshotChunks},
    },
    storage::{Import, Storage, off_thread},
};
use base::types::MemberId;

/// Receives one snapshot at a time. Clones share the partial state.
#[derive(Clone)]
pub(crate) struct Arrivals {
    storage: Storage,
    heard: Heard,
    part: Arc<Mutex<Option<Part>>>,
}

/// A partially received snapshot.
struct Part {
    origin: Origin,
    import: Import,
    /// Number of interruptions so far.
    interruptions: u64,
}

/// The sender and its snapshot id. Id 0 means that the sender cannot resume.
type Origin = (MemberId, u64);

impl Arrivals {
    pub(crate) fn new(storage: Storage, heard: Heard) -> Arrivals {
        Arrivals { storage, heard, part: Arc::default() }
    }

    /// Receives a complete snapshot alongside the current state, without installing it.
    ///
    /// # Errors
    /// Fails if the transfer does not complete. The next attempt may be able to resume it.
    pub(crate) async fn take_in(
        &self,
        from: MemberId,
        arriving: Arriving,
    ) -> Result<Import, String> {
        let (this, origin) = (self.clone(), (from, arriving.name));
        // Use a separate task: this future may be dropped with its connection in the middle of a
        // chunk write.
        let receiving = tokio::spawn(async move { this.receive(origin, arriving).await });
        receiving.await.map_err(|_| "member is stopping".to_owned())?
    }

    async fn receive(self, origin: Origin, arriving: Arriving) -> Result<Import, String> {
        let Arriving { held, mut chunks, .. } = arriving;
        // The lock is contended only while the previous connection is closing.
        let mut kept = self.part.lock().await;
        let known = kept.take().filter(|part| part.origin == origin && origin.1 != 0);
        let (mut import, interruptions) = match known {
            Some(part) => {
                info!(from = %origin.0, "resuming interrupted snapshot transfer");
                (part.import, part.interruptions)
            }
            None => {
                let storage = self.storage.clone();
                let begun = off_thread(move || storage.begin_import()).await;
                (begun.map_err(|error| error.to_string())?, 0)
            }
        };
        let (checksum, last_key) = import.progress();
        // Older releases do not request the progress.
        let _ = held.send(SnapshotHeld { checksum, last_key });
        let interrupted = loop {
            let chunk = match next(&mut chunks).await {
                Ok(Some(chunk)) => chunk,
                Ok(None) if import.is_complete() => return Ok(import),
                Ok(None) => break "snapshot stream is incomplete".to_owned(),
                Err(error) => break error,
            };
            let taken = off_thread(move || import.chunk(chunk).map(|()| import));
            import = taken.await.map_err(|error| error.to_string())?;
            self.heard.now();
        };
        if origin.1 != 0 {
            let interruptions = interruptions + 1;
            *kept = Some(Part { origin, import, interruptions });
            self.forget_later(origin, interruptions);
        }
        Err(interrupted)
    }

    fn forget_later(&self, origin: Origin, interruptions: u64) {
        let part = Arc::downgrade(&self.part);
        tokio::spawn(async move {
            sleep(KEPT_FOR).await;
            if let Some(part) = part.upgrade() {
                let is_it =
                    |part: &mut Part| (part.origin, part.interruptions) == (origin, interruptions);
                drop(part.lock().await.take_if(is_it));
            }
        });
    }
}

async fn next(chunks: &mut SnapshotChunks) -> Result<Option<bytes::Bytes>, String> {
    chunks.next().await.transpose().map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tokio::sync::{mpsc, oneshot};
    use tokio_stream::wrappers::ReceiverStream;

    use super::*;
    use crate::{
        raft::{
            message::SnapshotStart,
            snapshot::outgoing::{Picture, Pictures},
            transport::SnapshotError,
        },
        storage::{Place, tables::Table},
    };
    use base::types::Vote;

    const FROM: MemberId = MemberId(2);

    /// Returns a snapshot of about 5 chunks.
    fn picture() -> Picture {
        let storage = Storage::open(Place::Memory).unwrap();
        let snapshot = storage.snapshot();
        let mut batch = snapshot.batch();
        for row in 0..40u64 {
            batch.put(Table::Revisions, &row.to_be_bytes(), "x".repeat(100 << 10));
        }
        batch.write().unwrap();
        Pictures::new(1).make(storage.snapshot())
    }

    /// Sends up to `limit` of the chunks that the receiver lacks. Returns the number sent and
    /// whether the transfer completed.
    async fn send(arrivals: &Arrivals, picture: &Picture, name: u64, most: usize) -> (usize, bool) {
        let (sender, chunks) = mpsc::channel(1);
        let (held, told) = oneshot::channel();
        let vote = Vote { term: 1, node: 1, committed: true };
        let start = SnapshotStart { vote, last: None, meta: Bytes::new() };
        let chunks = ReceiverStream::new(chunks);
        let arriving = Arriving { start, name, held, chunks };
        let sending = async move {
            let held = told.await.unwrap();
            let rest = picture.store.export().after((held.checksum, &held.last_key));
            let mut sent = 0;
            for chunk in rest {
                if sent == most {
                    let lost = SnapshotError::Interrupted("connection lost".to_owned());
                    sender.send(Err(lost)).await.unwrap();
                    break;
                }
                sender.send(Ok(chunk.unwrap())).await.unwrap();
                sent += 1;
            }
            sent
        };
        let (sent, taken) = tokio::join!(sending, arrivals.take_in(FROM, arriving));
        (sent, taken.is_ok())
    }

    fn arrivals() -> Arrivals {
        Arrivals::new(Storage::open(Place::Memory).unwrap(), Heard::default())
    }

    #[tokio::test(start_paused = true)]
    async fn an_interrupted_snapshot_goes_on_where_it_was() {
        let (arrivals, picture) = (arrivals(), picture());
        let all = picture.store.export().count();
        assert_eq!(send(&arrivals, &picture, 7, 2).await, (2, false));
        assert_eq!(send(&arrivals, &picture, 7, 1).await, (1, false));
        assert_eq!(send(&arrivals, &picture, 7, all).await, (all - 3, true));
        // After a completed transfer, the next one starts from the beginning.
        assert_eq!(send(&arrivals, &picture, 7, all).await, (all, true));
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_same_snapshot_is_gone_on_with_and_only_for_a_while() {
        let (arrivals, picture) = (arrivals(), picture());
        let all = picture.store.export().count();
        send(&arrivals, &picture, 7, 2).await;
        assert_eq!(send(&arrivals, &picture, 8, all).await, (all, true), "different id");
        send(&arrivals, &picture, 0, 2).await;
        assert_eq!(send(&arrivals, &picture, 0, all).await, (all, true), "id 0");
        send(&arrivals, &picture, 7, 2).await;
        sleep(KEPT_FOR * 2).await;
        assert!(arrivals.part.lock().await.is_none(), "partial snapshot must expire");
        assert_eq!(send(&arrivals, &picture, 7, all).await, (all, true));
    }
}
