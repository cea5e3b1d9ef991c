//! The log writer. Groups queued requests into one write and one fdatasync, then runs callbacks.

use std::{io, sync::Arc};

use super::{
    Entry, Flushed,
    directory::Folder,
    extents::Extent,
    metadata::{Outline, after},
    record::{self, Record},
    segment::Active,
    state::{Effect, Request, Shared, Work},
};
use crate::types::LogId;

/// Maximum bytes per fdatasync. A larger batch would only delay its first requests.
const WRITE_BYTES_MAX: usize = 16 << 20;

/// Buffer capacity retained after a large write.
const BUFFER_BYTES_KEPT: usize = 1 << 20;

/// Writes queued requests to disk until every [`Log`](super::Log) handle is dropped.
///
/// A failed write or fsync is permanent: nothing more is written, and every callback receives the
/// error. The state on disk is unknown until the log is reopened.
pub struct Writer {
    shared: Arc<Shared>,
    folder: Folder,
    active: Active,
    /// Metadata as of the last encoded record. Stored in the next segment's header.
    logged: Outline,
    batch: Batch,
}

/// Encoded records that await writing, and the actions to take once they are durable.
#[derive(Default)]
struct Batch {
    bytes: Vec<u8>,
    chain: u32,
    effects: Vec<Effect>,
    /// Callbacks of fully encoded requests, in order.
    callbacks: Vec<Flushed>,
    /// Sequence number of the last fully encoded append.
    append: u64,
    /// True if a new segment consumed a spare file.
    used_spare: bool,
}

impl Writer {
    pub fn new(shared: Arc<Shared>, folder: Folder, active: Active, logged: Outline) -> Writer {
        let batch = Batch { chain: active.tail.chain, ..Batch::default() };
        Writer { shared, folder, active, logged, batch }
    }

    /// Runs the writer on any executor. Blocks the thread during I/O.
    pub async fn run(mut self) {
        loop {
            let work = self.shared.work().await;
            let last = work.last;
            self.perform(work);
            if last {
                break;
            }
        }
        if !self.shared.failure.initialized() {
            // Best effort: only the last sync mark is not yet durable, and nothing depends on it.
            let _ = self.active.segment.file.sync();
        }
    }

    fn perform(&mut self, work: Work) {
        for request in work.requests {
            match request {
                Request::Append { entries, number, flushed } => {
                    self.attempt(|writer| writer.append(&entries, number));
                    self.batch.callbacks.push(flushed);
                }
                Request::TruncateAfter(last) => {
                    self.attempt(|writer| writer.truncate_after(last));
                }
                Request::PurgeTo(upto) => self.attempt(|writer| writer.purge(upto)),
                Request::Vote(vote, flushed) => {
                    self.attempt(|writer| {
                        writer.put(&Record::Vote(vote))?;
                        writer.logged.state.vote = Some(vote);
                        Ok(())
                    });
                    self.batch.callbacks.push(flushed);
                }
            }
        }
        // Write the commit record after its entries, so that a torn tail cannot orphan it.
        if let Some(committed) = work.committed {
            self.attempt(|writer| {
                writer.put(&Record::Committed(committed))?;
                writer.logged.state.committed = committed;
                Ok(())
            });
        }
        self.attempt(Writer::flush);
        self.attempt(|writer| match std::mem::take(&mut writer.batch.used_spare) {
            true => writer.folder.keep_spares(),
            false => Ok(()),
        });
        if let Some(error) = self.shared.failure.get() {
            for flushed in std::mem::take(&mut self.batch).callbacks {
                flushed(Err(same(error)));
            }
        }
    }

    /// Runs `step` and records its error. No-op after an earlier failure.
    fn attempt(&mut self, step: impl FnOnce(&mut Writer) -> io::Result<()>) {
        if !self.shared.failure.initialized()
            && let Err(error) = step(self)
        {
            // Cannot fail: the cell was empty, and only the writer sets it.
            let _ = self.shared.failure.set(error);
        }
    }

    fn append(&mut self, entries: &[Entry], number: u64) -> io::Result<()> {
        for entries in record::split(entries) {
            let size = record::entries_size(entries);
            self.make_room(size)?;
            let batch = &mut self.batch;
            let extent = Extent {
                first: entries[0].id.index,
                count: entries.len() as u32,
                chain: batch.chain,
                sequence: self.active.segment.sequence,
                offset: self.active.tail.offset + batch.bytes.len() as u64,
                size: size as u32,
            };
            let group = self.folder.group;
            batch.chain = record::encode_entries(&mut batch.bytes, batch.chain, group, entries);
            batch.effects.push(Effect::Record(extent));
            self.logged.append(entries);
        }
        self.batch.append = number;
        Ok(())
    }

    fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.put(&Record::TruncateAfter(last))?;
        self.logged.truncate_after(last);
        self.batch.effects.push(Effect::Cut(after(last)));
        Ok(())
    }

    fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.put(&Record::PurgeTo(upto))?;
        self.logged.purge(upto);
        self.batch.effects.push(Effect::DropBefore(after(Some(upto))));
        Ok(())
    }

    /// Adds a fixed-size record to the batch. None is larger than a sync mark.
    fn put(&mut self, record: &Record) -> io::Result<()> {
        self.make_room(record::MARK_BYTES)?;
        let Batch { bytes, chain, .. } = &mut self.batch;
        *chain = record::encode(bytes, *chain, self.folder.group, record);
        Ok(())
    }

    /// Flushes the batch or starts a new segment as needed to fit a record of `size` bytes.
    fn make_room(&mut self, size: usize) -> io::Result<()> {
        let together = self.batch.bytes.len() + size;
        if together > self.active.room().min(WRITE_BYTES_MAX) {
            self.flush()?;
        }
        if size > self.active.room() {
            let sequence = self.active.segment.sequence + 1;
            let previous = Some(self.active.durable);
            self.active = self.folder.activate(sequence, previous, self.logged, size)?;
            self.shared.add_segment(self.active.segment.clone());
            self.batch.chain = self.active.tail.chain;
            self.batch.used_spare = true;
        }
        Ok(())
    }

    /// Makes the batch durable and runs its callbacks.
    fn flush(&mut self) -> io::Result<()> {
        let batch = &mut self.batch;
        if !batch.bytes.is_empty() {
            self.active.write(&mut batch.bytes, batch.chain)?;
            batch.bytes.clear();
            batch.bytes.shrink_to(BUFFER_BYTES_KEPT);
            batch.chain = self.active.tail.chain;
        }
        let unneeded = self.shared.settle(std::mem::take(&mut batch.effects), batch.append);
        for flushed in batch.callbacks.drain(..) {
            flushed(Ok(()));
        }
        self.folder.retire(unneeded)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.shared.stop();
    }
}

/// Copies an `io::Error`, which does not implement `Clone`.
fn same(error: &io::Error) -> io::Error {
    match error.raw_os_error() {
        Some(code) => io::Error::from_raw_os_error(code),
        None => io::Error::new(error.kind(), error.to_string()),
    }
}
