//! The log writer. Groups queued requests into one write and one fdatasync, then runs callbacks.

use std::{io, sync::Arc};

use super::{
    Entry, FlushCallback,
    directory::LogDir,
    extents::Extent,
    metadata::{LogMetadata, index_after},
    record::{self, Record},
    rewrite::{Rekey, copy_path},
    segment::{ActiveSegment, Segment},
    state::{IndexUpdate, LogCore, Request, Work},
};
use orrery_types::LogId;

/// Maximum bytes per fdatasync. A larger batch would only delay its first requests.
const WRITE_BYTES_MAX: usize = 16 << 20;

/// Buffer capacity retained after a large write.
const RETAINED_BUFFER_BYTES: usize = 1 << 20;

/// Writes queued requests to disk until every [`Log`](super::Log) handle is dropped.
///
/// A failed write or fsync is permanent: nothing more is written, and every callback receives the
/// error. The state on disk is unknown until the log is reopened.
pub struct Writer {
    core: Arc<LogCore>,
    dir: LogDir,
    active: ActiveSegment,
    /// Metadata as of the last encoded record. Stored in the next segment's header.
    meta: LogMetadata,
    batch: Batch,
}

/// Encoded records that await writing, and the actions to take once they are durable.
#[derive(Default)]
struct Batch {
    bytes: Vec<u8>,
    chain: u32,
    updates: Vec<IndexUpdate>,
    /// Callbacks of fully encoded requests, in order.
    callbacks: Vec<FlushCallback>,
    /// Sequence number of the last fully encoded append.
    seq: u64,
    /// True if a new segment consumed a spare file.
    used_spare: bool,
}

impl Writer {
    pub fn new(core: Arc<LogCore>, dir: LogDir, active: ActiveSegment, meta: LogMetadata) -> Self {
        let batch = Batch { chain: active.tail.chain, ..Batch::default() };
        Writer { core, dir, active, meta, batch }
    }

    /// Runs the writer on any executor. Blocks the thread during I/O.
    pub async fn run(mut self) {
        loop {
            let work = self.core.wait_for_work().await;
            let closed = work.closed;
            self.process(work);
            if closed {
                break;
            }
        }
        if !self.core.failure.initialized() {
            // Best effort: only the last sync mark is not yet durable, and nothing depends on it.
            let _ = self.active.segment.file.sync();
        }
    }

    fn process(&mut self, work: Work) {
        // An empty append is a flush, which covers the commit record. Its callback, and all later
        // ones for the sake of their order, must not run when the batch is written in parts.
        let mut after_commit = Vec::new();
        for request in work.requests {
            let is_flush =
                matches!(&request, Request::Append { entries, .. } if entries.is_empty());
            let callback = self.encode(request);
            if is_flush || !after_commit.is_empty() {
                after_commit.extend(callback);
            } else {
                self.batch.callbacks.extend(callback);
            }
        }
        // Write the commit record after its entries, so that a torn tail cannot orphan it.
        if let Some(committed) = work.committed {
            self.try_step(|writer| {
                writer.put(&Record::Committed(committed))?;
                writer.meta.state.committed = committed;
                Ok(())
            });
        }
        self.batch.callbacks.append(&mut after_commit);
        self.try_step(Writer::flush);
        self.try_step(|writer| {
            if std::mem::take(&mut writer.batch.used_spare) {
                writer.dir.maintain_spares()
            } else {
                Ok(())
            }
        });
        if let Some(error) = self.core.failure.get() {
            for callback in std::mem::take(&mut self.batch).callbacks {
                callback(Err(clone_error(error)));
            }
        }
    }

    /// Adds `request` to the batch, and returns its callback.
    fn encode(&mut self, request: Request) -> Option<FlushCallback> {
        match request {
            Request::Append { entries, seq, callback } => {
                self.try_step(|writer| writer.append(&entries, seq));
                Some(callback)
            }
            Request::TruncateAfter(last) => {
                self.try_step(|writer| writer.truncate_after(last));
                None
            }
            Request::PurgeTo(upto) => {
                self.try_step(|writer| writer.purge(upto));
                None
            }
            Request::Vote(vote, callback) => {
                self.try_step(|writer| {
                    writer.put(&Record::Vote(vote))?;
                    writer.meta.state.vote = Some(vote);
                    Ok(())
                });
                Some(callback)
            }
            Request::Rekey(step, callback) => {
                self.try_step(|writer| match step {
                    Rekey::StartSegment => writer.change_key(),
                    Rekey::Replace(copy) => writer.replace(copy),
                });
                Some(callback)
            }
        }
    }

    /// Runs `step` and records its error. No-op after an earlier failure.
    fn try_step(&mut self, step: impl FnOnce(&mut Writer) -> io::Result<()>) {
        if !self.core.failure.initialized()
            && let Err(error) = step(self)
        {
            // Cannot fail: the cell was empty, and only the writer sets it.
            let _ = self.core.failure.set(error);
        }
    }

    fn append(&mut self, entries: &[Entry], seq: u64) -> io::Result<()> {
        for entries in record::split(entries) {
            let size = record::entries_size(entries);
            self.reserve(size)?;
            let batch = &mut self.batch;
            let extent = Extent {
                first: entries[0].id.index,
                count: entries.len() as u32,
                chain: batch.chain,
                sequence: self.active.segment.sequence,
                offset: self.active.tail.offset + batch.bytes.len() as u64,
                size: size as u32,
            };
            let group = self.dir.group;
            batch.chain = record::encode_entries(&mut batch.bytes, batch.chain, group, entries);
            batch.updates.push(IndexUpdate::Append(extent));
            self.meta.append(entries);
        }
        self.batch.seq = seq;
        Ok(())
    }

    fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.put(&Record::TruncateAfter(last))?;
        self.meta.truncate_after(last);
        self.batch.updates.push(IndexUpdate::Truncate(index_after(last)));
        Ok(())
    }

    fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.put(&Record::PurgeTo(upto))?;
        self.meta.purge(upto);
        self.batch.updates.push(IndexUpdate::DropBefore(index_after(Some(upto))));
        Ok(())
    }

    /// Adds a fixed-size record to the batch. None is larger than a sync mark.
    fn put(&mut self, record: &Record) -> io::Result<()> {
        self.reserve(record::MARK_BYTES)?;
        let Batch { bytes, chain, .. } = &mut self.batch;
        *chain = record::encode(bytes, *chain, self.dir.group, record);
        Ok(())
    }

    /// Flushes the batch or starts a new segment as needed to fit a record of `size` bytes.
    fn reserve(&mut self, size: usize) -> io::Result<()> {
        let total = self.batch.bytes.len() + size;
        if total > self.active.remaining().min(WRITE_BYTES_MAX) {
            self.flush()?;
        }
        if size > self.active.remaining() {
            self.start_segment(size)?;
        }
        Ok(())
    }

    /// Starts a segment that fits a record of `size` bytes. The batch must be empty.
    fn start_segment(&mut self, size: usize) -> io::Result<()> {
        debug_assert!(self.batch.bytes.is_empty(), "its records are chained to the old segment");
        let sequence = self.active.segment.sequence + 1;
        let previous = Some(self.active.durable);
        self.active = self.dir.activate(sequence, previous, self.meta, size)?;
        self.core.add_segment(self.active.segment.clone());
        self.batch.chain = self.active.tail.chain;
        self.batch.used_spare = true;
        Ok(())
    }

    /// Starts a segment with the active key. Does nothing on a full disk, where a failure would be
    /// fatal.
    fn change_key(&mut self) -> io::Result<()> {
        self.flush()?;
        self.dir.remove_spares_unless(self.dir.keys.active())?;
        self.dir.maintain_spares()?;
        if self.dir.has_spare() { self.start_segment(0) } else { Ok(()) }
    }

    /// Puts a durable copy in the place of its segment, unless that has been retired meanwhile.
    fn replace(&mut self, copy: Arc<Segment>) -> io::Result<()> {
        let from = copy_path(&copy.path);
        let to = copy.path.clone();
        // The original keeps its key in use until the rename is durable.
        let Some(_original) = self.core.replace_segment(copy) else {
            return self.dir.fs.remove(&from);
        };
        self.dir.fs.rename(&from, &to)?;
        self.dir.sync()
    }

    /// Makes the batch durable and runs its callbacks.
    fn flush(&mut self) -> io::Result<()> {
        let batch = &mut self.batch;
        if !batch.bytes.is_empty() {
            self.active.write(&mut batch.bytes, batch.chain)?;
            batch.bytes.clear();
            batch.bytes.shrink_to(RETAINED_BUFFER_BYTES);
            batch.chain = self.active.tail.chain;
        }
        let obsolete = self.core.on_durable(std::mem::take(&mut batch.updates), batch.seq);
        for callback in batch.callbacks.drain(..) {
            callback(Ok(()));
        }
        self.dir.retire(obsolete)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.core.stop();
    }
}

/// Copies an `io::Error`, which does not implement `Clone`.
fn clone_error(error: &io::Error) -> io::Error {
    match error.raw_os_error() {
        Some(code) => io::Error::from_raw_os_error(code),
        None => io::Error::new(error.kind(), error.to_string()),
    }
}
