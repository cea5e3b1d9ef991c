//! Snapshot download from the source cluster.

use std::{
    fs::File,
    io::{self, Write},
    path::Path,
    time::Duration,
};

use futures::stream;
use sha2::{Digest, Sha256};
use tonic::Streaming;

use super::{Error, Link};
use crate::storage::{check_room, off_thread};
use base::proto::etcdserverpb::{SnapshotRequest, SnapshotResponse};

/// Timeout per chunk. An Orrery source writes the entire file before it sends the first chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(300);

/// Size of each disk write.
const WRITTEN_BYTES: usize = 4 << 20;

/// Size of the trailing SHA-256.
const DIGEST_BYTES: usize = 32;

impl Link {
    /// Downloads a snapshot into an anonymous file in `dir`. Calls `progress` with the total bytes
    /// so far.
    ///
    /// # Errors
    /// The outer error comes from the source, the inner one from the local disk.
    pub(crate) async fn snapshot(
        &self,
        dir: &Path,
        progress: impl Fn(u64),
    ) -> Result<io::Result<File>, Error> {
        let opened =
            self.open("/etcdserverpb.Maintenance/Snapshot", stream::iter([SnapshotRequest {}]));
        let mut chunks: Streaming<SnapshotResponse> = self.within(CHUNK_TIMEOUT, opened).await?;
        let mut written = tempfile::tempfile_in(dir).map(|file| (file, Sha256::new()));
        let (mut pending, mut bytes, mut has_ended) = (Vec::new(), 0, false);
        while !has_ended && written.is_ok() {
            let next = async { chunks.message().await.map_err(|status| self.failed(&status)) };
            match self.within(CHUNK_TIMEOUT, next).await? {
                Some(chunk) => pending.extend_from_slice(&chunk.blob),
                None => has_ended = true,
            }
            if has_ended || pending.len() >= WRITTEN_BYTES {
                let last = pending.split_off(pending.len().saturating_sub(DIGEST_BYTES));
                let part = std::mem::replace(&mut pending, last);
                bytes += part.len() as u64;
                progress(bytes);
                written = off_thread(move || append(written?, &part)).await;
            }
        }
        match written {
            Ok((_, digest)) if digest.clone().finalize()[..] != pending[..] => {
                Err(Error::Lost("snapshot checksum mismatch".to_owned()))
            }
            written => Ok(written.map(|(file, _)| file)),
        }
    }
}

fn append((mut file, mut digest): (File, Sha256), part: &[u8]) -> io::Result<(File, Sha256)> {
    check_room(&file)?;
    digest.update(part);
    file.write_all(part)?;
    Ok((file, digest))
}
