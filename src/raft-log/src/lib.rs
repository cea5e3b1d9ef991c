//! The on-disk Raft log: segments of checksummed records, one writer, one fsync per batch.
//!
//! **Files.** A log is a directory of append-only segments (`segment.rs`). A segment is a header
//! followed by records (`record.rs`). Each record's checksum is seeded with the previous one, and
//! the header, which holds a random salt, starts this chain, so stale bytes in a recycled file
//! never verify. The header also stores the log metadata at the start of the segment, so older
//! segments can be deleted whole, and the end position of the previous segment, so missing records
//! are detected. A segment is renamed into place once its header is durable, and only then receives
//! records. A marker outside the directory names the newest segment (`marker.rs`).
//!
//! **Writing** (`writer.rs`). All queued requests share one write and one fdatasync. The writer
//! then appends a *sync mark* with the durable offset, without another fsync, and only then runs
//! the callbacks. The mark is in effect the next batch's header, written early. It has its own
//! checksum, which covers the segment's salt and the mark's offset, so it verifies without the
//! chain.
//!
//! **Recovery** (`recovery.rs`). A break in the chain is a torn tail only if it is in the last
//! segment and past every sync mark. Otherwise acknowledged data is corrupt and the log does not
//! open. Nothing is acknowledged before its mark is written, so a bit flip is detected in any
//! acknowledged record, including the last. One case is undetectable: power fails before the kernel
//! writes back the last mark, *and* the last durable batch is corrupted at the same time.
//! Distinguishing that from a torn batch would cost a second fsync per batch.
//!
//! Recovered bytes that no mark covers are rewritten and synced before use, because after a failed
//! fsync the page cache can hold data that is not on disk.
//!
//! **Encryption** applies to the bytes of records, beneath all of the above. Each use of a file has
//! a key of its own, and only the process that started a segment appends to it, so no offset is
//! encrypted twice. `rewrite.rs` changes the key of existing segments.
//!
//! **Memory.** Recent entries are cached (`cache.rs`), always including those that are not yet
//! durable. Older entries are located through a record index (`extents.rs`).

mod cache;
mod directory;
mod extents;
pub mod fs;
mod marker;
mod metadata;
pub mod record;
mod recovery;
mod rewrite;
pub mod segment;
mod state;
mod writer;

use std::{io, ops::Range, path::PathBuf, sync::Arc};

use bytes::Bytes;
use tokio::sync::oneshot;

pub use self::writer::Writer;
use self::{
    directory::LogDir,
    recovery::RecoveredLog,
    rewrite::Rewriter,
    state::{Handle, LogCore},
};
pub use crate::fs::{
    File, FileSystem, OsFs,
    faulty::{Fault, FaultyFs},
    no_sync::NoSyncFs,
    pinned::PinnedFs,
    stall::StallFs,
};
use orrery_encryption::{Keyring, UnknownKey};
use orrery_types::{LogId, Vote};

/// The type of an entry's payload. The values are part of the disk and wire formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// The empty entry that a new leader appends first.
    Blank = 0,
    /// An encoded `orrery.Command`.
    Command = 1,
    /// An encoded Raft membership.
    Membership = 2,
}

/// A Raft log entry. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub id: LogId,
    pub kind: EntryKind,
    pub payload: Bytes,
}

/// The log's persistent state, apart from its entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct State {
    pub vote: Option<Vote>,
    /// The last saved commit position. May lag the actual one.
    pub committed: Option<LogId>,
    /// The last purged entry.
    pub purged: Option<LogId>,
    /// The last entry, or `purged` if the log is empty.
    pub last: Option<LogId>,
}

#[derive(Clone, Debug)]
pub struct Options {
    pub dir: PathBuf,
    /// An existing directory outside `dir`, for the marker of the newest segment. Without it, a log
    /// that has lost its newest segments opens as a shorter one.
    pub marker_dir: Option<PathBuf>,
    /// The Raft group of all records. Currently always 0.
    pub group: u32,
    pub segment_bytes: u64,
    /// Capacity of the entry cache, which serves both replication and apply.
    pub cache_bytes: usize,
    /// Empty unless the log is encrypted.
    pub keys: Keyring,
}

impl Options {
    /// Returns the options of an unencrypted log of group 0.
    pub fn new(dir: impl Into<PathBuf>, segment_bytes: u64, cache_bytes: usize) -> Options {
        Options {
            dir: dir.into(),
            marker_dir: None,
            group: 0,
            segment_bytes,
            cache_bytes,
            keys: Keyring::default(),
        }
    }
}

/// A read-only handle to the log's entries and size. Does not keep the log open.
#[derive(Clone)]
pub struct LogReader(Arc<LogCore>);

impl LogReader {
    /// See [`Log::state`].
    pub fn state(&self) -> State {
        self.0.state()
    }

    /// Returns the index to purge up to so that at most `bytes_max` of records remain on disk, or
    /// `None` if the log already fits.
    pub fn purge_target(&self, bytes_max: u64) -> Option<u64> {
        self.0.purge_target(bytes_max)
    }

    /// Returns the number of the batch that the writer has yet to make durable, or `None` if it is
    /// idle. Never waits for the disk.
    pub fn pending_batch(&self) -> Option<u64> {
        self.0.pending_batch()
    }

    /// Returns the payload bytes that the writer has not started to write.
    pub fn queued_bytes(&self) -> usize {
        self.0.queued_bytes()
    }

    /// Changes [`Options::cache_bytes`].
    pub fn resize_cache(&self, bytes: usize) {
        self.0.resize_cache(bytes);
    }

    /// See [`Log::flush`].
    pub async fn flush(&self) -> io::Result<()> {
        self.0.flush().await
    }

    /// Returns the total size of the entry records on disk.
    pub fn bytes(&self) -> u64 {
        self.0.bytes()
    }

    /// Returns the size of the records that hold entries after `index`.
    pub fn bytes_after(&self, index: u64) -> u64 {
        self.0.bytes_after(index)
    }

    /// See [`Log::entries`].
    pub fn entries(&self, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<Entry>> {
        self.0.entries(range, max_bytes)
    }

    /// Returns true if the log continues from `id`: it contains or last purged exactly that entry.
    pub fn continues_from(&self, id: LogId) -> bool {
        let matches = |entries: Vec<Entry>| entries.first().is_some_and(|entry| entry.id == id);
        self.0.state().purged == Some(id)
            || self.entries(id.index..id.index + 1, 0).is_ok_and(matches)
    }

    /// Waits until a write or fsync fails. Purges, truncations and commit records have no callback,
    /// so their failures are reported only here.
    pub async fn wait_failure(&self) -> &io::Error {
        self.0.failure.wait().await
    }

    /// Verifies every entry record on disk, and describes the first corrupt one.
    pub fn find_corruption(&self) -> Option<String> {
        let is_corruption = |error: &io::Error| {
            matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
        };
        self.0.verify().err().filter(is_corruption).map(|error| error.to_string())
    }
}

/// Called once an append is durable or has failed.
pub type FlushCallback = Box<dyn FnOnce(io::Result<()>) + Send>;

/// An error opening the log.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("log file {}: {error}", file.display())]
    Open { file: PathBuf, error: io::Error },
    /// Acknowledged data is corrupt. The files are left unmodified.
    #[error("log file {} is corrupt at offset {offset}: {reason}", file.display())]
    Corrupt { file: PathBuf, offset: u64, reason: &'static str },
    /// The segment was written by a newer release.
    #[error("log file {} has format {found}; this release supports format {supported}", file.display())]
    Format { file: PathBuf, found: u32, supported: u32 },
    #[error("log file {} belongs to Raft group {found}, not {expected}", file.display())]
    Group { file: PathBuf, found: u32, expected: u32 },
    #[error("log file {} is {key}", file.display())]
    UnknownKey { file: PathBuf, key: UnknownKey },
    /// A missing segment held entries that have not been purged.
    #[error("log in {} has no entries from {first} to {last}", dir.display())]
    Missing { dir: PathBuf, first: u64, last: u64 },
    /// The newest segment is missing, and with it votes or acknowledged entries.
    #[error("log file {} is missing", file.display())]
    SegmentLost { file: PathBuf },
}

impl Error {
    /// Returns whether acknowledged data is damaged or gone.
    pub fn is_corruption(&self) -> bool {
        matches!(self, Error::Corrupt { .. } | Error::Missing { .. } | Error::SegmentLost { .. })
    }
}

/// A handle to an open log. Cheap to clone.
///
/// Mutations update memory, queue the write and return immediately. The queue has no bound of its
/// own; admission control above the log limits the bytes in flight.
#[derive(Clone)]
pub struct Log {
    handle: Arc<Handle>,
}

impl Log {
    /// Returns whether `options.dir` is known to hold no segment. [`Log::open`] reports a directory
    /// that cannot be read.
    pub fn is_absent(fs: &dyn FileSystem, options: &Options) -> bool {
        match fs.list(&options.dir) {
            Ok(names) => names.iter().all(|name| segment::parse_sequence(name).is_none()),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        }
    }

    /// Lets the log open without its newest segments, if they are lost.
    ///
    /// # Errors
    /// Fails if the marker cannot be removed.
    pub fn accept_lost_segments(fs: Arc<dyn FileSystem>, options: &Options) -> io::Result<()> {
        LogDir::new(fs, options).marker.as_ref().map_or(Ok(()), marker::Marker::clear)
    }

    /// Opens the log in `options.dir`, creating it if needed.
    ///
    /// The caller must ensure exclusive access and run the returned [`Writer`].
    pub fn open(fs: Arc<dyn FileSystem>, options: Options) -> Result<(Log, Writer), Error> {
        fs.create_dir(&options.dir)?;
        let mut dir = LogDir::new(fs, &options);
        let recovered = recovery::recover(&mut dir)?;
        let RecoveredLog { meta, extents, segments, active } = recovered;
        let rewriter = Rewriter::new(&dir);
        let core = Arc::new(LogCore::new(rewriter, meta, options.cache_bytes, extents, segments));
        let writer = Writer::new(core.clone(), dir, active, meta);
        Ok((Log { handle: Arc::new(Handle(core)) }, writer))
    }

    pub fn state(&self) -> State {
        self.handle.0.state()
    }

    /// Returns true if entries from `index` on can be read without disk I/O.
    pub fn is_in_memory(&self, index: u64) -> bool {
        self.handle.0.is_in_memory(index)
    }

    /// Frees most of the cache up to index `applied`. The entries remain readable from disk.
    pub fn evict_applied(&self, applied: u64) {
        self.handle.0.evict_applied(applied);
    }

    /// Returns whether the log has all its entries after `applied`, so that they can be replayed
    /// onto a store that ends there.
    ///
    /// # Errors
    /// Fails if an entry cannot be read.
    pub fn can_replay_after(&self, applied: Option<LogId>) -> io::Result<bool> {
        let next = metadata::index_after(applied);
        let first = self.entries(next..u64::MAX, 0)?.first().map(|entry| entry.id.index);
        Ok(metadata::index_after(self.state().purged) <= next && first.is_none_or(|it| it == next))
    }

    pub fn reader(&self) -> LogReader {
        LogReader(self.handle.0.clone())
    }

    /// Appends entries, replacing any existing entries from the first index on. They are readable
    /// immediately, and durable when `callback` reports success.
    ///
    /// The writer calls `callback` exactly once, in append order. The append fails immediately and
    /// changes nothing if the entries are not contiguous with the log (`InvalidInput`) or the
    /// writer has stopped.
    pub fn append(&self, entries: Vec<Entry>, callback: FlushCallback) {
        self.handle.0.append(entries, callback);
    }

    /// Removes the entries after `last`, or all entries if `None`.
    pub fn truncate_after(&self, last: Option<LogId>) {
        self.handle.0.truncate_after(last);
    }

    /// Removes the entries up to and including `upto`, which may be past the last entry.
    pub fn purge(&self, upto: LogId) {
        self.handle.0.purge(upto);
    }

    /// Saves the vote and waits until it is durable.
    pub async fn save_vote(&self, vote: Vote) -> io::Result<()> {
        let (sender, receiver) = oneshot::channel();
        let callback = Box::new(move |result| {
            // The caller may have been cancelled. The vote is saved regardless.
            let _ = sender.send(result);
        });
        self.handle.0.save_vote(vote, callback);
        receiver.await.unwrap_or_else(|_| Err(state::stopped_error()))
    }

    /// Waits until all previously queued writes and the commit position are durable.
    pub async fn flush(&self) -> io::Result<()> {
        self.handle.0.flush().await
    }

    /// Updates the commit position in memory. It is persisted with the next batch.
    pub fn save_committed(&self, committed: Option<LogId>) {
        self.handle.0.save_committed(committed);
    }

    /// Returns a prefix of the entries in `range` with at most `max_bytes` of payload, but at least
    /// one entry if the range has any.
    ///
    /// Purged and future indexes are omitted. Uncached entries are read from disk and verified; a
    /// corrupt record fails with `InvalidData`.
    pub fn entries(&self, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<Entry>> {
        self.handle.0.entries(range, max_bytes)
    }
}

#[cfg(test)]
mod tests;
