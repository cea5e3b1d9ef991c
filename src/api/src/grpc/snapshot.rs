//! Streams a snapshot file to a client.

use std::time::Instant;

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tracing::info;

use orrery_proto::etcdserverpb::SnapshotResponse;
use orrery_requests::SnapshotFile;

/// Chunks to read ahead: enough to overlap disk and network I/O.
const CHUNKS_AHEAD: usize = 32;

/// Returns the response stream of Maintenance.Snapshot. Reading stops when the client disconnects.
pub(crate) fn stream(mut file: SnapshotFile) -> ReceiverStream<Result<SnapshotResponse, Status>> {
    let (sender, receiver) = mpsc::channel(CHUNKS_AHEAD);
    tokio::task::spawn_blocking(move || {
        let start = Instant::now();
        let total_bytes = file.size();
        let version = file.storage_version();
        let storage_version = version.map(|version| version.to_string()).unwrap_or_default();
        info!(total_bytes, storage_version, "sending database snapshot to client");
        loop {
            let message = match file.next_chunk() {
                Ok(Some(chunk)) => Ok(SnapshotResponse {
                    header: None,
                    remaining_bytes: chunk.remaining,
                    blob: chunk.bytes.into(),
                    version: storage_version.clone(),
                }),
                Ok(None) => break,
                Err(error) => Err(Status::from(error)),
            };
            let failed = message.is_err();
            if sender.blocking_send(message).is_err() || failed {
                return;
            }
        }
        let took = format!("{:?}", start.elapsed());
        info!(total_bytes, took, "successfully sent database snapshot to client");
    });
    ReceiverStream::new(receiver)
}
