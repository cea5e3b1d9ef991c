//! Changing the key of a running log, which includes encrypting and decrypting it.
//!
//! The writer first starts a new segment. Each older one no longer changes, so it is copied with
//! the active key while writes continue, and the writer renames the copy over it. Offsets and
//! checksums are the same under every key, so a crash leaves a valid log of mixed segments.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use tokio::sync::oneshot;

use super::{
    FileSystem, LogReader,
    directory::{LogDir, header_bytes},
    segment::{HEADER_BYTES, Header, Segment},
    state::stopped_error,
};
use orrery_encryption::{KeyUsage, Keyring};

const COPY_EXTENSION: &str = "copy";

/// Bytes per read and write of a copy.
const CHUNK_BYTES: u64 = 1 << 20;

/// Bytes between the fsyncs of a copy. A larger one would delay those of the writer.
const SYNC_BYTES: u64 = 4 << 20;

/// The writer's part of a change of keys.
pub enum Rekey {
    StartSegment,
    /// Holds the segment's copy, which is still at [`copy_path`].
    Replace(Arc<Segment>),
}

/// Copies segments, outside the writer.
pub(super) struct Rewriter {
    fs: Arc<dyn FileSystem>,
    dir: PathBuf,
    keys: Keyring,
}

impl LogReader {
    /// Returns the size of the segments by key. Segments that are not counted cannot reappear.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn key_usage(&self) -> io::Result<KeyUsage> {
        let mut usage = KeyUsage::new();
        for segment in self.0.segments() {
            *usage.entry(segment.key_id()).or_default() += segment.file.size()?;
        }
        self.0.rewriter.fs.sync_dir(&self.0.rewriter.dir).map(|()| usage)
    }

    /// Takes one step towards a log that has only the active key, and blocks while it copies a
    /// segment. Returns a future for the rest of the step, or `None` if nothing is left to do.
    /// Steps must not overlap.
    ///
    /// # Errors
    /// Fails if the copy cannot be written. The log is then unchanged.
    pub fn rekey_step(&self) -> io::Result<Option<impl Future<Output = io::Result<()>> + use<>>> {
        let segments = self.0.segments();
        let rewriter = &self.0.rewriter;
        let is_stale = |segment: &Arc<Segment>| segment.key_id() != rewriter.keys.active();
        let step = match segments.windows(2).find(|pair| is_stale(&pair[0])) {
            _ if segments.last().is_some_and(is_stale) => Rekey::StartSegment,
            Some(pair) => Rekey::Replace(Arc::new(rewriter.copy(&pair[0], &pair[1])?)),
            None => return Ok(None),
        };
        let (sender, receiver) = oneshot::channel();
        // The caller may have been cancelled.
        self.0.rekey(step, Box::new(move |result| drop(sender.send(result))));
        Ok(Some(async { receiver.await.unwrap_or_else(|_| Err(stopped_error())) }))
    }
}

impl Rewriter {
    pub(super) fn new(dir: &LogDir) -> Rewriter {
        Rewriter { fs: dir.fs.clone(), dir: dir.dir(), keys: dir.keys.clone() }
    }

    /// Writes a durable copy of `segment`, whose end is in the header of `next`.
    fn copy(&self, segment: &Segment, next: &Segment) -> io::Result<Segment> {
        let header = read_header(segment)?;
        let end = read_header(next)?.previous;
        let end = end.ok_or_else(|| invalid_header(next))?.offset;
        let temp = copy_path(&segment.path);
        let cipher = self.keys.new_cipher();
        let header = Header { key: cipher.as_ref().map(|cipher| cipher.key()), ..header };
        let file = self.fs.create(&temp)?;
        let copy = Segment { sequence: segment.sequence, path: segment.path.clone(), file, cipher };
        let write = || {
            copy.file.write_at(&header.encode(), 0)?;
            for offset in (HEADER_BYTES as u64..end).step_by(CHUNK_BYTES as usize) {
                let mut records = segment.read(offset, CHUNK_BYTES.min(end - offset) as usize)?;
                copy.apply_cipher(offset, &mut records);
                copy.file.write_at(&records, offset)?;
                if (offset + CHUNK_BYTES) % SYNC_BYTES < CHUNK_BYTES {
                    copy.file.sync()?;
                }
            }
            copy.file.sync()?;
            // Otherwise a crash could apply the rename to an earlier, failed copy of that name.
            self.fs.sync_dir(&self.dir)
        };
        if let Err(error) = write() {
            // If the removal fails too, the next start repeats it.
            let _ = self.fs.remove(&temp);
            return Err(error);
        }
        Ok(copy)
    }
}

/// Returns the path at which the segment at `path` is copied.
pub(super) fn copy_path(path: &Path) -> PathBuf {
    path.with_extension(COPY_EXTENSION)
}

/// Returns whether a file in the log's directory is an unfinished copy.
pub(super) fn is_copy(name: &str) -> bool {
    let Some((stem, COPY_EXTENSION)) = name.split_once('.') else { return false };
    super::segment::parse_sequence(&format!("{stem}.log")).is_some()
}

fn read_header(segment: &Segment) -> io::Result<Header> {
    Header::decode(&header_bytes(&*segment.file)?).map_err(|_| invalid_header(segment))
}

fn invalid_header(segment: &Segment) -> io::Error {
    let message = format!("log file {} has an invalid header", segment.path.display());
    io::Error::new(io::ErrorKind::InvalidData, message)
}
