//! Sends a snapshot to a member that needs entries already purged from the log.

use std::{future::Future, io, pin::pin, sync::Arc};

use bytes::Bytes;
use futures::future::Either;
use openraft::{
    error::{ReplicationClosed, StreamingError},
    network::{NetSnapshot, RPCOption},
    raft::SnapshotResponse,
    type_config::alias::{SnapshotOf, VoteOf},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{NetworkFactory, PeerClient, open_error, unreachable};
use crate::{
    apply::SnapshotData,
    message::{self, SnapshotProgress},
    snapshot::outgoing::{OutgoingSnapshot, OutgoingSnapshots},
    transport::PeerError,
    type_config::{
        TypeConfig, encode_stored_membership, log_id_from_open, vote_from_open, vote_to_open,
    },
    witness::snapshot_for,
};
use orrery_storage::Scope;
use orrery_telemetry::METRICS;
use orrery_types::LogId;

/// Number of chunks, about 1 MiB each, that are read ahead of sending.
const CHUNKS_AHEAD: usize = 2;

impl NetSnapshot<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotData;

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let (outgoing, scope) = snapshot_for(snapshot.snapshot, self.to).map_err(unreachable)?;
        if self.network.peers.connected(self.to).is_none() {
            // openraft retries every few milliseconds while the member is down.
            return Err(unreachable("peer is not connected").into());
        }
        let start = message::SnapshotStart {
            vote: vote_from_open(&vote),
            last: snapshot.meta.last_log_id.as_ref().map(log_id_from_open),
            meta: encode_stored_membership(&snapshot.meta.last_membership),
        };
        // The snapshot outdates the recorded end of the log.
        self.network.ballot.take(start.vote, self.to);
        let _guard = self.network.snapshots.begin_send();
        let timer = METRICS.snapshots.sent.begin(self.to);
        let last = start.last;
        let header = (outgoing.id, start);
        let store = outgoing.store.clone();
        let chunks = move |progress| read_chunks(store, scope, progress);
        let NetworkFactory { peers, snapshots, .. } = &self.network;
        let transfer = peers.send_snapshot(self.to, header, chunks, std::future::pending());
        match futures::future::select(pin!(transfer), pin!(cancel)).await {
            Either::Left((Ok(reply), _)) => {
                timer.finish();
                snapshots.release(&outgoing);
                Ok(SnapshotResponse::new(vote_to_open(reply.vote)))
            }
            Either::Left((Err(error), _)) => {
                retain_if_resumable(snapshots, outgoing, last, &error);
                Err(open_error(error).into())
            }
            Either::Right((closed, _)) => Err(StreamingError::Closed(closed)),
        }
    }
}

/// Retains the snapshot after a connection failure, so that the next attempt can resume it. A
/// receiver that detects an interruption first closes the connection (`transport/serve.rs`), so an
/// error reply has another cause, such as a full disk or a corrupt chunk. That snapshot might never
/// be accepted, so the next attempt takes a new one.
fn retain_if_resumable(
    snapshots: &OutgoingSnapshots,
    outgoing: OutgoingSnapshot,
    last: Option<LogId>,
    error: &PeerError,
) {
    match last {
        Some(last) if is_interruption(error) => snapshots.retain(outgoing, last),
        _ => snapshots.release(&outgoing),
    }
}

/// Returns whether `error` is only a connection failure.
fn is_interruption(error: &PeerError) -> bool {
    matches!(error, PeerError::Disconnected | PeerError::TimedOut | PeerError::Unreachable { .. })
}

/// Streams the rows that the receiver lacks. Reads on a blocking thread, a few chunks ahead.
fn read_chunks(
    store: Arc<orrery_storage::Snapshot>,
    scope: Scope,
    progress: SnapshotProgress,
) -> ReceiverStream<io::Result<Bytes>> {
    let (sender, chunks) = mpsc::channel(CHUNKS_AHEAD);
    orrery_storage::spawn_off_thread(async move {
        let SnapshotProgress { checksum, last_key } = progress;
        for chunk in store.export_scope(scope).resume(checksum, &last_key) {
            let chunk = chunk.map_err(io::Error::other);
            if sender.send(chunk).await.is_err() {
                // The transfer has ended.
                return;
            }
        }
    });
    ReceiverStream::new(chunks)
}

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_storage::{Location, Storage};

    #[tokio::test(start_paused = true)]
    async fn discards_snapshot_rejected_by_receiver() {
        let storage = Storage::open(Location::Memory).unwrap();
        let snapshots = OutgoingSnapshots::new(0);
        let outgoing = snapshots.create(storage.snapshot());
        let last = Some(LogId { term: 1, node: 1, index: 7 });
        let is_kept_after = |error: PeerError| {
            retain_if_resumable(&snapshots, outgoing.clone(), last, &error);
            snapshots.has_interrupted()
        };
        assert!(is_kept_after(PeerError::Disconnected));
        let failed = message::RemoteError("no space left on device".to_owned());
        assert!(!is_kept_after(PeerError::Failed(failed)));
    }
}
