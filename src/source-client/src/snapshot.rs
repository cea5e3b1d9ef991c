//! Snapshot download from the source cluster.

use std::{
    io::{self, Write},
    path::Path,
    time::Duration,
};

use futures::stream;
use sha2::{Digest, Sha256};
use tonic::Streaming;

use super::{Error, Link};
use orrery_encryption::ScratchFile;
use orrery_proto::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use orrery_storage::{check_free_space, off_thread};

/// Timeout per chunk. An Orrery source writes the entire file before it sends the first chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(300);

/// Size of each disk write.
const WRITE_BATCH_BYTES: usize = 4 << 20;

/// Size of the trailing SHA-256.
const DIGEST_BYTES: usize = 32;

impl Link {
    /// Downloads a snapshot into an encrypted, unlinked file in `dir`. Calls `progress` with the
    /// total bytes so far.
    ///
    /// # Errors
    /// The outer error comes from the source, the inner one from the local disk.
    pub async fn snapshot(
        &self,
        dir: &Path,
        progress: impl Fn(u64),
    ) -> Result<io::Result<ScratchFile>, Error> {
        let open =
            self.open("/etcdserverpb.Maintenance/Snapshot", stream::iter([SnapshotRequest {}]));
        let mut chunks: Streaming<SnapshotResponse> = self.timeout(CHUNK_TIMEOUT, open).await?;
        let mut out = Ok((ScratchFile::new(dir, 0), Sha256::new()));
        let (mut pending, mut bytes, mut eof) = (Vec::new(), 0, false);
        while !eof && out.is_ok() {
            let next = async { chunks.message().await.map_err(|status| self.on_error(&status)) };
            match self.timeout(CHUNK_TIMEOUT, next).await? {
                Some(chunk) => pending.extend_from_slice(&chunk.blob),
                None => eof = true,
            }
            if eof || pending.len() >= WRITE_BATCH_BYTES {
                let last = pending.split_off(pending.len().saturating_sub(DIGEST_BYTES));
                let part = std::mem::replace(&mut pending, last);
                bytes += part.len() as u64;
                progress(bytes);
                out = off_thread(move || append(out?, &part)).await;
            }
        }
        match out {
            Ok((_, digest)) if digest.clone().finalize()[..] != pending[..] => {
                Err(Error::NoResponse("snapshot checksum mismatch".to_owned()))
            }
            out => Ok(out.map(|(file, _)| file)),
        }
    }
}

fn append(
    (mut file, mut digest): (ScratchFile, Sha256),
    part: &[u8],
) -> io::Result<(ScratchFile, Sha256)> {
    check_free_space(file.dir())?;
    digest.update(part);
    file.write_all(part)?;
    Ok((file, digest))
}
