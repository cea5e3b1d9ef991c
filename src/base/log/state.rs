//! State shared by the log's handles and its writer: the logical log, which includes pending
//! writes, and the write queue.

use std::{
    collections::VecDeque,
    io,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard},
};

use bytes::Bytes;
use tokio::sync::{Notify, SetOnce};

use super::{
    Entry, Flushed, State,
    cache::Cache,
    extents::{Extent, Extents},
    metadata::{Outline, after},
    record::{self, Record},
    segment::Segment,
};
use crate::types::{LogId, Vote};

/// Shared by all `Log` clones. Dropping it shuts the writer down.
pub(super) struct Handle(pub Arc<Shared>);

pub struct Shared {
    inner: Mutex<Inner>,
    /// Wakes the writer.
    wake: Notify,
    /// The first write error. Nothing is written after it.
    pub(super) failure: SetOnce<io::Error>,
}

/// A queued write. Requests must reach the disk in queue order.
pub enum Request {
    /// `seq` numbers the appends, starting at 1.
    Append {
        entries: Vec<Entry>,
        number: u64,
        flushed: Flushed,
    },
    TruncateAfter(Option<LogId>),
    PurgeTo(LogId),
    Vote(Vote, Flushed),
}

/// The requests drained from the queue in one step.
#[derive(Default)]
pub struct Work {
    pub requests: Vec<Request>,
    /// The commit position to persist, if it has changed.
    pub committed: Option<Option<LogId>>,
    /// True if the log is closed and no more requests will follow.
    pub last: bool,
}

/// A change to the record index, applied once the write is durable.
pub enum Effect {
    Record(Extent),
    /// Removes the entries from this index on.
    Cut(u64),
    /// Removes the entries before this index.
    DropBefore(u64),
}

struct Inner {
    /// The metadata visible to callers, which is ahead of the disk.
    outline: Outline,
    cache: Cache,
    /// Bounded by admission control above the log.
    queue: Vec<Request>,
    appends: u64,
    committed_changed: bool,
    /// Incremented when entries are removed at either end. A reader that released the lock must
    /// stop if this has changed.
    drops: u64,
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
struct Place {
    extent: Extent,
    segment: Arc<Segment>,
    /// Exclusive upper bound of the indexes to use from the record.
    end: u64,
    drops: u64,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.0.lock().closed = true;
        self.0.wake.notify_one();
    }
}

impl Shared {
    pub fn new(
        outline: Outline,
        cache_bytes: usize,
        extents: Extents,
        segments: VecDeque<Arc<Segment>>,
    ) -> Shared {
        let inner = Inner {
            outline,
            cache: Cache::new(outline.next_index(), cache_bytes),
            queue: Vec::new(),
            appends: 0,
            committed_changed: false,
            drops: 0,
            closed: false,
            stopped: false,
            extents,
            segments,
        };
        Shared { inner: Mutex::new(inner), wake: Notify::new(), failure: SetOnce::new() }
    }

    pub fn state(&self) -> State {
        self.lock().outline.state
    }

    pub fn is_in_memory(&self, index: u64) -> bool {
        let inner = self.lock();
        // Purged entries are skipped, so they need no disk read either.
        index.max(inner.outline.first) >= inner.cache.first()
    }

    pub fn excess(&self, bytes_max: u64) -> Option<u64> {
        self.lock().extents.excess(bytes_max)
    }

    pub fn bytes(&self) -> u64 {
        self.lock().extents.bytes
    }

    pub fn bytes_after(&self, index: u64) -> u64 {
        self.lock().extents.bytes_after(index)
    }

    pub fn append(&self, entries: Vec<Entry>, flushed: Flushed) {
        let mut inner = self.lock();
        if inner.stopped || !inner.outline.accepts(&entries) {
            let error = if inner.stopped { stopped() } else { io::ErrorKind::InvalidInput.into() };
            drop(inner);
            return flushed(Err(error));
        }
        inner.appends += 1;
        let number = inner.appends;
        if inner.outline.append(&entries) {
            inner.drops += 1;
        }
        inner.cache.push(&entries, number);
        self.enqueue(inner, Request::Append { entries, number, flushed });
    }

    pub fn truncate_after(&self, last: Option<LogId>) {
        let mut inner = self.lock();
        if inner.outline.truncate_after(last) {
            inner.drops += 1;
            let next = inner.outline.next_index();
            inner.cache.cut(next);
            let last = inner.outline.state.last;
            self.enqueue(inner, Request::TruncateAfter(last));
        }
    }

    pub fn purge(&self, upto: LogId) {
        let mut inner = self.lock();
        if inner.outline.purge(upto) {
            inner.drops += 1;
            inner.cache.drop_before(after(Some(upto)));
            self.enqueue(inner, Request::PurgeTo(upto));
        }
    }

    pub fn save_vote(&self, vote: Vote, flushed: Flushed) {
        let mut inner = self.lock();
        if inner.stopped {
            drop(inner);
            return flushed(Err(stopped()));
        }
        inner.outline.state.vote = Some(vote);
        self.enqueue(inner, Request::Vote(vote, flushed));
    }

    pub fn save_committed(&self, committed: Option<LogId>) {
        let mut inner = self.lock();
        inner.committed_changed |= inner.outline.state.committed != committed;
        inner.outline.state.committed = committed;
    }

    pub fn entries(&self, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let mut taken = Taken { entries: Vec::new(), bytes: 0, bytes_max: max_bytes };
        let mut next = range.start;
        let mut drops = None;
        loop {
            let place = {
                let inner = self.lock();
                if drops.is_some_and(|drops| drops != inner.drops) {
                    break;
                }
                next = next.max(inner.outline.first);
                let end = range.end.min(inner.outline.next_index());
                if next >= end {
                    break;
                }
                if next >= inner.cache.first() {
                    let mut cached = inner.cache.range(next..end);
                    let _ = cached.try_for_each(|entry| taken.take(entry));
                    break;
                }
                inner.place(next, end)?
            };
            drops = Some(place.drops);
            let entries = place.read()?;
            let skip = usize::try_from(next - place.extent.first).unwrap_or(usize::MAX);
            next = place.end;
            let count = usize::try_from(next - place.extent.first).unwrap_or(usize::MAX);
            let mut wanted = entries.iter().take(count).skip(skip);
            if wanted.try_for_each(|entry| taken.take(entry)).is_none() {
                break;
            }
        }
        Ok(taken.entries)
    }

    /// Reads and verifies every entry record on disk, bypassing the cache.
    pub fn verify(&self) -> io::Result<()> {
        let (mut next, end) = (0, self.lock().outline.next_index());
        loop {
            let place = {
                let inner = self.lock();
                next = next.max(inner.outline.first);
                if next >= end || inner.extents.find(next).is_none() {
                    return Ok(());
                }
                inner.place(next, end)?
            };
            place.read()?;
            next = place.extent.end();
            std::thread::yield_now();
        }
    }

    /// Waits until requests are queued or the log is closed, then drains the queue.
    pub async fn work(&self) -> Work {
        loop {
            if let Some(work) = self.take_work() {
                return work;
            }
            self.wake.notified().await;
        }
    }

    fn take_work(&self) -> Option<Work> {
        let mut inner = self.lock();
        if inner.queue.is_empty() && !inner.closed {
            return None;
        }
        let committed = std::mem::take(&mut inner.committed_changed);
        Some(Work {
            requests: std::mem::take(&mut inner.queue),
            committed: committed.then_some(inner.outline.state.committed),
            last: inner.closed,
        })
    }

    /// Registers a newly started segment.
    pub fn add_segment(&self, segment: Arc<Segment>) {
        self.lock().segments.push_back(segment);
    }

    /// Applies a durable batch to the index and the cache. Returns the segments now obsolete.
    pub fn settle(&self, effects: Vec<Effect>, durable_append: u64) -> Vec<Arc<Segment>> {
        let mut inner = self.lock();
        for effect in effects {
            match effect {
                Effect::Record(extent) => inner.extents.push(extent),
                Effect::Cut(index) => inner.extents.cut(index),
                Effect::DropBefore(index) => inner.extents.drop_before(index),
            }
        }
        inner.cache.set_durable(durable_append);
        inner.unneeded()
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
                Request::Append { flushed, .. } | Request::Vote(_, flushed) => {
                    flushed(Err(stopped()));
                }
                Request::TruncateAfter(_) | Request::PurgeTo(_) => (),
            }
        }
    }

    fn enqueue(&self, mut inner: MutexGuard<'_, Inner>, request: Request) {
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
    fn place(&self, index: u64, end: u64) -> io::Result<Place> {
        let extent = self.extents.find(index).ok_or_else(|| unreadable(index))?;
        let oldest = self.segments.front().map_or(0, |segment| segment.sequence);
        let position = usize::try_from(extent.sequence.wrapping_sub(oldest)).ok();
        let segment = position.and_then(|position| self.segments.get(position));
        Ok(Place {
            extent,
            segment: segment.ok_or_else(|| unreadable(index))?.clone(),
            // Cached entries supersede those on disk.
            end: extent.end().min(end).min(self.cache.first()),
            drops: self.drops,
        })
    }

    /// Removes and returns the oldest segments without live entries, never the active segment.
    fn unneeded(&mut self) -> Vec<Arc<Segment>> {
        let oldest_needed = self.extents.oldest_sequence().unwrap_or(u64::MAX);
        let holds_nothing = |segment: &Arc<Segment>| segment.sequence < oldest_needed;
        let others = self.segments.len().saturating_sub(1);
        let count = self.segments.iter().take(others).take_while(|s| holds_nothing(s)).count();
        self.segments.drain(..count).collect()
    }
}

impl Place {
    /// Reads and verifies the record, and returns all its entries.
    fn read(&self) -> io::Result<Vec<Entry>> {
        let mut bytes = vec![0; self.extent.size as usize];
        self.segment.file.read_at(&mut bytes, self.extent.offset)?;
        let frame = record::frame(&Bytes::from(bytes), self.extent.chain);
        match frame.as_ref().map(record::Frame::decode) {
            Some(Ok(Record::Entries(entries))) => Ok(entries),
            Some(Ok(_) | Err(_)) | None => Err(unreadable(self.extent.first)),
        }
    }
}

/// Collects entries up to a size limit.
struct Taken {
    entries: Vec<Entry>,
    bytes: usize,
    bytes_max: usize,
}

impl Taken {
    /// Adds an entry, or returns `None` if it exceeds the limit. The first entry always fits.
    fn take(&mut self, entry: &Entry) -> Option<()> {
        self.bytes = self.bytes.saturating_add(entry.payload.len());
        if self.bytes > self.bytes_max && !self.entries.is_empty() {
            return None;
        }
        self.entries.push(entry.clone());
        Some(())
    }
}

pub(super) fn stopped() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "log writer has stopped")
}

fn unreadable(index: u64) -> io::Error {
    let text = format!("log record of entry {index} is corrupt or missing");
    io::Error::new(io::ErrorKind::InvalidData, text)
}
