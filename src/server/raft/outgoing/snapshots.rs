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

use super::{Outgoing, Way, open_error, unreachable};
use crate::{
    raft::{
        apply::SnapshotData,
        message::{self, SnapshotHeld},
        snapshot::outgoing::{Picture, Pictures},
        transport::PeerError,
        type_config::{
            TypeConfig, encode_stored_membership, log_id_from_open, vote_from_open, vote_to_open,
        },
        witness::parcel,
    },
    storage::{self, Scope},
};
use base::{telemetry::METERS, types::LogId};

/// Number of chunks, about 1 MiB each, that are read ahead of sending.
const CHUNKS_AHEAD: usize = 2;

impl NetSnapshot<TypeConfig> for Way {
    type SnapshotData = SnapshotData;

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let (picture, scope) = parcel(snapshot.snapshot, self.to).map_err(unreachable)?;
        if self.shared.peers.connected(self.to).is_none() {
            // openraft retries every few milliseconds while the member is down.
            return Err(unreachable("peer is not connected").into());
        }
        let start = message::SnapshotStart {
            vote: vote_from_open(&vote),
            last: snapshot.meta.last_log_id.as_ref().map(log_id_from_open),
            meta: encode_stored_membership(&snapshot.meta.last_membership),
        };
        let _under_way = self.shared.pictures.begin_sending();
        let metered = METERS.snapshots.sent.begin(self.to);
        let (last, named) = (start.last, (picture.name, start));
        let store = picture.store.clone();
        let chunks = move |held| read_chunks(store, scope, held);
        let Outgoing { peers, pictures, .. } = &self.shared;
        let sending = peers.send_snapshot(self.to, named, chunks, std::future::pending());
        match futures::future::select(pin!(sending), pin!(cancel)).await {
            Either::Left((Ok(reply), _)) => {
                metered.succeeded();
                pictures.forget(&picture);
                Ok(SnapshotResponse::new(vote_to_open(reply.vote)))
            }
            Either::Left((Err(error), _)) => {
                keep_or_forget(pictures, picture, last, &error);
                Err(open_error(error).into())
            }
            Either::Right((closed, _)) => Err(StreamingError::Closed(closed)),
        }
    }
}

/// Retains the snapshot after a connection failure, so that the next attempt can resume it. A
/// receiver that detects an interruption first closes the connection (`peers/serve.rs`), so an
/// error reply has another cause, such as a full disk or a corrupt chunk. That snapshot might never
/// be accepted, so the next attempt takes a new one.
fn keep_or_forget(pictures: &Pictures, picture: Picture, last: Option<LogId>, error: &PeerError) {
    match last {
        Some(last) if is_interruption(error) => pictures.keep(picture, last),
        _ => pictures.forget(&picture),
    }
}

/// Returns whether `error` is only a connection failure.
fn is_interruption(error: &PeerError) -> bool {
    matches!(error, PeerError::Disconnected | PeerError::TimedOut | PeerError::Unreachable { .. })
}

/// Streams the rows that the receiver lacks. Reads on a blocking thread, a few chunks ahead.
fn read_chunks(
    picture: Arc<storage::Snapshot>,
    scope: Scope,
    held: SnapshotHeld,
) -> ReceiverStream<io::Result<Bytes>> {
    let (sender, chunks) = mpsc::channel(CHUNKS_AHEAD);
    storage::spawn_off_thread(async move {
        let SnapshotHeld { checksum, last_key } = held;
        for chunk in picture.export_of(scope).after((checksum, &last_key)) {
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
    use crate::storage::{Place, Storage};

    #[tokio::test(start_paused = true)]
    async fn a_picture_that_the_receiver_could_not_take_is_not_sent_again() {
        let storage = Storage::open(Place::Memory).unwrap();
        let pictures = Pictures::new(0);
        let picture = pictures.make(storage.snapshot());
        let last = Some(LogId { term: 1, node: 1, index: 7 });
        let is_kept_after = |error: PeerError| {
            keep_or_forget(&pictures, picture.clone(), last, &error);
            pictures.are_waited_for()
        };
        assert!(is_kept_after(PeerError::Disconnected));
        let failed = message::Failed("no space left on device".to_owned());
        assert!(!is_kept_after(PeerError::Failed(failed)));
    }
}
