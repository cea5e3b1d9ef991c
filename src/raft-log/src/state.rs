//! State shared by the log's handles and its writer: the logical log, which includes pending
//! writes, and the write queue.

use std::{
    collections::VecDeque,
    io,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard},
};

use bytes::Bytes;
use tokio::sync::{Notify, SetOnce, oneshot};

use super::{
    Entry, FlushCallback, State,
    cache::Cache,
    extents::{Extent, Extents},
    metadata::{LogMetadata, index_after},
    record::{self, Record},
    rewrite::{Rekey, Rewriter},
    segment::Segment,
};
use orrery_types::{LogId, Vote};

/// Shared by all `Log` clones. Dropping it shuts the writer down.
pub(super) struct Handle(pub Arc<LogCore>);

pub struct LogCore {
    inner: Mutex<Inner>,
    /// Wakes the writer.
    wake: Notify,
    /// The first write error. Nothing is written after it.
    pub(super) failure: SetOnce<io::Error>,
    pub(super) rewriter: Rewriter,
}

/// A queued write. Requests must reach the disk in queue order.
pub enum Request {
    /// `seq` numbers the appends, starting at 1.
    Append {
        entries: Vec<Entry>,
        seq: u64,
        callback: FlushCallback,
    },
    TruncateAfter(Option<LogId>),
    PurgeTo(LogId),
    Vote(Vote, FlushCallback),
    Rekey(Rekey, FlushCallback),
}

/// The requests drained from the queue in one step.
#[derive(Default)]
pub struct Work {
    pub requests: Vec<Request>,
    /// The commit position to persist, if it has changed.
    pub committed: Option<Option<LogId>>,
    /// True if the log is closed and no more requests will follow.
    pub closed: bool,
}

/// A change to the record index, applied once the write is durable.
pub enum IndexUpdate {
    Append(Extent),
    /// Removes the entries from this index on.
    Truncate(u64),
    /// Removes the entries before this index.
    DropBefore(u64),
}

struct Inner {
    /// The metadata visible to callers, which is ahead of the disk.
    meta: LogMetadata,
    cache: Cache,
    /// Bounded by admission control above the log, which reads `queued_bytes`.
    queue: Vec<Request>,
    /// Payload bytes in `queue`.
    queued_bytes: usize,
    /// True while the writer processes requests that it has taken from the queue.
    is_writing: bool,
    /// Number of batches that have become durable.
    batches: u64,
    appends: u64,
    committed_changed: bool,
    /// Incremented when entries are removed at either end. A reader that released the lock must
    /// stop if this has changed.
    generation: u64,
    /// True once all handles are dropped.
    closed: bool,
    /// True once the writer is dropped.
    stopped: bool,
    /// Index of the entries on disk. Accurate for entries older than the cache; newer ones may be
    /// missing or stale.
    extents: Extents,
    /// Live segments, with consecutive sequence numbers.
    segments: VecDeque<Arc<Segment>>,
}

/// The location of a record to read outside the lock.
struct RecordLocation {
    extent: Extent,
    segment: Arc<Segment>,
    /// Exclusive upper bound of the indexes to use from the record.
    end: u64,
    generation: u64,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.0.lock().closed = true;
        self.0.wake.notify_one();
    }
}

impl LogCore {
    pub(super) fn new(
        rewriter: Rewriter,
        meta: LogMetadata,
        cache_bytes: usize,
        extents: Extents,
        segments: VecDeque<Arc<Segment>>,
    ) -> LogCore {
        let inner = Inner {
            meta,
            cache: Cache::new(meta.next_index(), cache_bytes),
            queue: Vec::new(),
            queued_bytes: 0,
            is_writing: false,
            batches: 0,
            appends: 0,
            committed_changed: false,
            generation: 0,
            closed: false,
            stopped: false,
            extents,
            segments,
        };
        LogCore { inner: Mutex::new(inner), wake: Notify::new(), failure: SetOnce::new(), rewriter }
    }

    pub fn state(&self) -> State {
        self.lock().meta.state
    }

    pub fn pending_batch(&self) -> Option<u64> {
        let inner = self.lock();
        (inner.is_writing || !inner.queue.is_empty()).then_some(inner.batches)
    }

    pub fn queued_bytes(&self) -> usize {
        self.lock().queued_bytes
    }

    pub fn resize_cache(&self, bytes: usize) {
        self.lock().cache.resize(bytes);
    }

    pub fn evict_applied(&self, applied: u64) {
        self.lock().cache.evict_applied(applied);
    }

    pub fn is_in_memory(&self, index: u64) -> bool {
        let inner = self.lock();
        // Purged entries are skipped, so they need no disk read either.
        index.max(inner.meta.first) >= inner.cache.first()
    }

    pub fn purge_target(&self, bytes_max: u64) -> Option<u64> {
        self.lock().extents.purge_target(bytes_max)
    }

    pub fn bytes(&self) -> u64 {
        self.lock().extents.bytes
    }

    pub fn bytes_after(&self, index: u64) -> u64 {
        self.lock().extents.bytes_after(index)
    }

    pub fn append(&self, entries: Vec<Entry>, callback: FlushCallback) {
        let mut inner = self.lock();
        if inner.stopped || !inner.meta.can_append(&entries) {
            let error =
                if inner.stopped { stopped_error() } else { io::ErrorKind::InvalidInput.into() };
            drop(inner);
            return callback(Err(error));
        }
        inner.appends += 1;
        let seq = inner.appends;
        if inner.meta.append(&entries) {
            inner.generation += 1;
        }
        inner.cache.push(&entries, seq);
        inner.queued_bytes += entries.iter().map(|entry| entry.payload.len()).sum::<usize>();
        self.enqueue(inner, Request::Append { entries, seq, callback });
    }

    pub async fn flush(&self) -> io::Result<()> {
        let (sender, receiver) = oneshot::channel();
        // The caller may have been cancelled.
        self.append(Vec::new(), Box::new(move |result| drop(sender.send(result))));
        receiver.await.unwrap_or_else(|_| Err(stopped_error()))
    }

    pub fn truncate_after(&self, last: Option<LogId>) {
        let mut inner = self.lock();
        if inner.meta.truncate_after(last) {
            inner.generation += 1;
            let next = inner.meta.next_index();
            inner.cache.truncate(next);
            let last = inner.meta.state.last;
            self.enqueue(inner, Request::TruncateAfter(last));
        }
    }

    pub fn purge(&self, upto: LogId) {
        let mut inner = self.lock();
        if inner.meta.purge(upto) {
            inner.generation += 1;
            inner.cache.drop_before(index_after(Some(upto)));
            self.enqueue(inner, Request::PurgeTo(upto));
        }
    }

    pub fn save_vote(&self, vote: Vote, callback: FlushCallback) {
        let mut inner = self.lock();
        if inner.stopped {
            drop(inner);
            return callback(Err(stopped_error()));
        }
        inner.meta.state.vote = Some(vote);
        self.enqueue(inner, Request::Vote(vote, callback));
    }

    pub fn save_committed(&self, committed: Option<LogId>) {
        let mut inner = self.lock();
        inner.committed_changed |= inner.meta.state.committed != committed;
        inner.meta.state.committed = committed;
    }

    pub fn entries(&self, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let mut out = EntryCollector { entries: Vec::new(), bytes: 0, max_bytes };
        let mut next = range.start;
        let mut generation = None;
        loop {
            let location = {
                let inner = self.lock();
                if generation.is_some_and(|generation| generation != inner.generation) {
                    break;
                }
                next = next.max(inner.meta.first);
                let end = range.end.min(inner.meta.next_index());
                if next >= end {
                    break;
                }
                if next >= inner.cache.first() {
                    let mut cached = inner.cache.range(next..end);
                    let _ = cached.try_for_each(|entry| out.push(entry));
                    break;
                }
                inner.locate(next, end)?
            };
            generation = Some(location.generation);
            let entries = location.read()?;
            let skip = usize::try_from(next - location.extent.first).unwrap_or(usize::MAX);
            next = location.end;
            let count = usize::try_from(next - location.extent.first).unwrap_or(usize::MAX);
            let mut selected = entries.iter().take(count).skip(skip);
            if selected.try_for_each(|entry| out.push(entry)).is_none() {
                break;
            }
        }
        Ok(out.entries)
    }

    /// Reads and verifies every entry record on disk, bypassing the cache.
    pub fn verify(&self) -> io::Result<()> {
        let mut next = 0;
        let end = self.lock().meta.next_index();
        loop {
            let location = {
                let inner = self.lock();
                next = next.max(inner.meta.first);
                if next >= end || inner.extents.find(next).is_none() {
                    return Ok(());
                }
                inner.locate(next, end)?
            };
            location.read()?;
            next = location.extent.end();
            std::thread::yield_now();
        }
    }

    /// Waits until requests are queued or the log is closed, then drains the queue.
    pub async fn wait_for_work(&self) -> Work {
        loop {
            if let Some(work) = self.take_work() {
                return work;
            }
            self.wake.notified().await;
        }
    }

    fn take_work(&self) -> Option<Work> {
        let mut inner = self.lock();
        inner.is_writing = !inner.queue.is_empty();
        inner.queued_bytes = 0;
        if inner.queue.is_empty() && !inner.closed {
            return None;
        }
        let committed = std::mem::take(&mut inner.committed_changed);
        Some(Work {
            requests: std::mem::take(&mut inner.queue),
            committed: committed.then_some(inner.meta.state.committed),
            closed: inner.closed,
        })
    }

    /// Registers a newly started segment.
    pub fn add_segment(&self, segment: Arc<Segment>) {
        let segments = &mut self.lock().segments;
        debug_assert!(
            segments.back().is_none_or(|newest| newest.sequence + 1 == segment.sequence),
            "segment {} leaves a gap",
            segment.sequence
        );
        segments.push_back(segment);
    }

    /// Returns the live segments, oldest first.
    pub(super) fn segments(&self) -> Vec<Arc<Segment>> {
        self.lock().segments.iter().cloned().collect()
    }

    /// Makes readers use the copy of a segment. Returns the original, if the segment is still live.
    pub(super) fn replace_segment(&self, copy: Arc<Segment>) -> Option<Arc<Segment>> {
        let mut inner = self.lock();
        let live = inner.segments.iter_mut().find(|live| live.sequence == copy.sequence)?;
        Some(std::mem::replace(live, copy))
    }

    /// Queues a change of keys for the writer.
    pub(super) fn rekey(&self, step: Rekey, callback: FlushCallback) {
        let inner = self.lock();
        if inner.stopped {
            drop(inner);
            return callback(Err(stopped_error()));
        }
        self.enqueue(inner, Request::Rekey(step, callback));
    }

    /// Applies a durable batch to the index and the cache. Returns the segments now obsolete.
    pub fn on_durable(&self, updates: Vec<IndexUpdate>, durable_seq: u64) -> Vec<Arc<Segment>> {
        let mut inner = self.lock();
        for update in updates {
            match update {
                IndexUpdate::Append(extent) => inner.extents.push(extent),
                IndexUpdate::Truncate(index) => inner.extents.truncate(index),
                IndexUpdate::DropBefore(index) => inner.extents.drop_before(index),
            }
        }
        inner.cache.set_durable(durable_seq);
        inner.batches += 1;
        let Inner { extents, segments, .. } = &mut *inner;
        extents.take_obsolete(segments)
    }

    /// Marks the writer as stopped, which fails all queued and future requests.
    pub fn stop(&self) {
        let queue = {
            let mut inner = self.lock();
            inner.stopped = true;
            std::mem::take(&mut inner.queue)
        };
        for request in queue {
            match request {
                Request::Append { callback, .. }
                | Request::Vote(_, callback)
                | Request::Rekey(_, callback) => {
                    callback(Err(stopped_error()));
                }
                Request::TruncateAfter(_) | Request::PurgeTo(_) => (),
            }
        }
    }

    fn enqueue(&self, mut inner: MutexGuard<'_, Inner>, request: Request) {
        inner.check_invariants();
        if !inner.stopped {
            inner.queue.push(request);
        }
        drop(inner);
        self.wake.notify_one();
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().expect("lock poisoned")
    }
}

impl Inner {
    /// Asserts what holds between the metadata and the cache after every change.
    fn check_invariants(&self) {
        let State { purged, last, .. } = self.meta.state;
        debug_assert!(index_after(purged) <= index_after(last), "{purged:?} is after {last:?}");
        debug_assert!(
            self.cache.end().is_none_or(|end| end == self.meta.next_index()),
            "the cache ends at {:?}, but the log at {last:?}",
            self.cache.end()
        );
    }

    fn locate(&self, index: u64, end: u64) -> io::Result<RecordLocation> {
        let extent = self.extents.find(index).ok_or_else(|| unreadable(index))?;
        let oldest = self.segments.front().map_or(0, |segment| segment.sequence);
        let position = usize::try_from(extent.sequence.wrapping_sub(oldest)).ok();
        let segment = position.and_then(|position| self.segments.get(position));
        Ok(RecordLocation {
            extent,
            segment: segment.ok_or_else(|| unreadable(index))?.clone(),
            // Cached entries supersede those on disk.
            end: extent.end().min(end).min(self.cache.first()),
            generation: self.generation,
        })
    }
}

impl RecordLocation {
    /// Reads and verifies the record, and returns all its entries.
    fn read(&self) -> io::Result<Vec<Entry>> {
        let bytes = self.segment.read(self.extent.offset, self.extent.size as usize)?;
        let frame = record::parse_frame(&Bytes::from(bytes), self.extent.chain);
        match frame.as_ref().map(record::Frame::decode) {
            Some(Ok(Record::Entries(entries))) => Ok(entries),
            Some(Ok(_) | Err(_)) | None => Err(unreadable(self.extent.first)),
        }
    }
}

/// Collects entries up to a size limit.
struct EntryCollector {
    entries: Vec<Entry>,
    bytes: usize,
    max_bytes: usize,
}

impl EntryCollector {
    /// Adds an entry, or returns `None` if it exceeds the limit. The first entry always fits.
    fn push(&mut self, entry: &Entry) -> Option<()> {
        self.bytes = self.bytes.saturating_add(entry.payload.len());
        if self.bytes > self.max_bytes && !self.entries.is_empty() {
            return None;
        }
        self.entries.push(entry.clone());
        Some(())
    }
}

pub(super) fn stopped_error() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "log writer has stopped")
}

fn unreadable(index: u64) -> io::Error {
    let message = format!("log record of entry {index} is corrupt or missing");
    io::Error::new(io::ErrorKind::InvalidData, message)
}
