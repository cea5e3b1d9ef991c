//! Exports the state as an etcd database file, for the Snapshot RPC.

use std::{
    fs::File,
    io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write},
    os::unix::fs::OpenOptionsExt,
    path::PathBuf,
    sync::Arc,
    time::Instant,
};

use sha2::{Digest, Sha256};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::Error;
use orrery_encryption::ScratchFile;
use orrery_etcd_format::bbolt;
use orrery_storage::{Storage, off_thread};
use orrery_tables::membership::Members;
use orrery_telemetry::METRICS;
use orrery_types::Version;

/// Maximum number of concurrent export files, each as large as the state. Further requests wait.
const EXPORTS_MAX: usize = 4;

/// Bytes written between free space checks.
const SPACE_CHECK_BYTES: u64 = 16 << 20;

/// Size of the read and write buffers.
const BUFFER_BYTES: usize = 1 << 20;

/// Chunk size, as in etcd.
const CHUNK_BYTES: u64 = 32 << 10;

/// Writes snapshot files. Cheap to clone; the concurrency limit is shared.
#[derive(Clone)]
pub struct SnapshotExporter {
    storage: Storage,
    /// Directory for the temporary files. `None` if the store is in memory.
    dir: Option<PathBuf>,
    slots: Arc<Semaphore>,
}

/// A complete snapshot in an encrypted, unlinked file, which is deleted on drop.
pub struct SnapshotFile {
    file: BufReader<ScratchFile>,
    size: u64,
    sent: u64,
    digest: Option<Sha256>,
    storage_version: Option<Version>,
    start: Instant,
    _slot: OwnedSemaphorePermit,
}

/// A chunk of the file. The final chunk holds the file's SHA-256.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    pub bytes: Vec<u8>,
    /// Bytes of the file that follow this chunk.
    pub remaining: u64,
}

impl SnapshotExporter {
    pub fn new(storage: Storage, dir: Option<PathBuf>) -> SnapshotExporter {
        SnapshotExporter { storage, dir, slots: Arc::new(Semaphore::new(EXPORTS_MAX)) }
    }

    /// Writes a consistent snapshot of the applied state. Takes seconds per GiB, and blocks only
    /// the caller.
    pub async fn save(&self) -> Result<SnapshotFile, Error> {
        let slot = self.slots.clone().acquire_owned().await.map_err(|_| Error::Stopped)?;
        let start = Instant::now();
        let storage = self.storage.clone();
        let dir = self.dir.clone();
        let task = off_thread(move || {
            let dir = dir.ok_or(io::ErrorKind::Unsupported).map_err(io::Error::from)?;
            let file = GuardedFile::new(ScratchFile::new(&dir, bbolt::REWRITTEN_BYTES), dir)?;
            let out = BufWriter::with_capacity(BUFFER_BYTES, file);
            let snapshot = storage.snapshot();
            let version = Members::read(&snapshot)?.versions.storage();
            let (out, size) = orrery_etcd_format::save(&snapshot, out)?;
            let mut file = out.into_inner().map_err(io::IntoInnerError::into_error)?.file;
            file.seek(SeekFrom::Start(0))?;
            // Hold the slot for as long as the file exists, even if the caller is cancelled.
            Ok((file, size, version, slot))
        });
        let (file, size, storage_version, slot) = task.await.map_err(export_error)?;
        let file = BufReader::with_capacity(BUFFER_BYTES, file);
        let digest = Some(Sha256::new());
        Ok(SnapshotFile { file, size, sent: 0, digest, storage_version, start, _slot: slot })
    }

    /// Writes a snapshot that any etcd version can read to `path`, with mode 0600. Overwrites an
    /// existing file.
    pub async fn save_as(&self, path: PathBuf) -> Result<(), Error> {
        let snapshot = self.storage.snapshot();
        let task = off_thread(move || {
            let mut options = File::options();
            let file = options.read(true).write(true).create(true).truncate(true).mode(0o600);
            let file = file.open(&path)?;
            orrery_etcd_format::save_portable(&snapshot, GuardedFile::new(&file, path)?, &file)
        });
        task.await.map_err(export_error)
    }
}

fn export_error(error: orrery_etcd_format::Error) -> Error {
    match error {
        orrery_etcd_format::Error::Io(error) if error.kind() == io::ErrorKind::StorageFull => {
            Error::NoSpaceToSave
        }
        error => Error::Save(error.to_string()),
    }
}

impl SnapshotFile {
    /// Returns the oldest etcd version that can read the file, if the cluster has decided it.
    pub fn storage_version(&self) -> Option<Version> {
        self.storage_version
    }

    /// Returns the file size in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns the next chunk, or `None` after the digest. Blocks on I/O, so it must not run on a
    /// runtime thread.
    pub fn next_chunk(&mut self) -> Result<Option<Chunk>, Error> {
        let Some(digest) = &mut self.digest else { return Ok(None) };
        let length = CHUNK_BYTES.min(self.size - self.sent);
        if length == 0 {
            let digest = self.digest.take().map(Digest::finalize).unwrap_or_default();
            return Ok(Some(Chunk { bytes: digest.to_vec(), remaining: 0 }));
        }
        let mut bytes = vec![0; usize::try_from(length).unwrap_or_default()];
        self.file.read_exact(&mut bytes).map_err(|error| Error::Save(error.to_string()))?;
        digest.update(&bytes);
        self.sent += length;
        Ok(Some(Chunk { bytes, remaining: self.size - self.sent }))
    }
}

impl Drop for SnapshotFile {
    fn drop(&mut self) {
        METRICS.disk.snapshot.observe(self.start.elapsed());
    }
}

/// A file whose writes fail when the disk runs low on space.
struct GuardedFile<F> {
    file: F,
    /// Any path on the file's disk.
    disk: PathBuf,
    unchecked: u64,
}

impl<F> GuardedFile<F> {
    fn new(file: F, disk: PathBuf) -> io::Result<GuardedFile<F>> {
        orrery_storage::check_free_space(&disk)?;
        Ok(GuardedFile { file, disk, unchecked: 0 })
    }
}

impl<F: Write> Write for GuardedFile<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        self.unchecked += written as u64;
        if self.unchecked >= SPACE_CHECK_BYTES {
            self.unchecked = 0;
            orrery_storage::check_free_space(&self.disk)?;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl<F: Seek> Seek for GuardedFile<F> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.file.seek(to)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures::FutureExt;
    use tokio::runtime::Builder;

    use super::*;
    use orrery_storage::Location;

    #[test]
    fn cancelled_save_holds_slot_until_written() {
        let runtime = Builder::new_multi_thread().max_blocking_threads(1).build().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let storage = Storage::open(Location::Memory).unwrap();
        let exporter = SnapshotExporter::new(storage, Some(dir.path().to_owned()));
        // The only blocking thread is busy, so the file is not written yet.
        let (release, released) = mpsc::channel::<()>();
        runtime.spawn_blocking(move || released.recv());
        runtime.block_on(async {
            assert!(exporter.save().now_or_never().is_none());
            assert_eq!(exporter.slots.available_permits(), EXPORTS_MAX - 1);
            drop(release);
            drop(exporter.slots.acquire_many(EXPORTS_MAX.try_into().unwrap()).await.unwrap());
        });
    }
}
