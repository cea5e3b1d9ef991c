//! Per-request accounting of storage operations, by key space segment.
//!
//! The meter is thread-local, so read paths need no extra parameter. When no meter is installed,
//! recording costs one thread-local read.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    future::poll_fn,
    ops::{AddAssign, Range},
    pin::pin,
    sync::{Arc, Mutex, PoisonError},
};

use bytes::Bytes;

use super::tables;
use orrery_types::KeyRange;

thread_local! {
    static CURRENT: RefCell<Option<Meter>> = const { RefCell::new(None) };
}

/// Counts of storage operations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Work {
    /// Iterators opened.
    pub scans: u64,
    /// Rows visited by iterators.
    pub rows: u64,
    /// Point lookups.
    pub seeks: u64,
    pub bytes_read: u64,
    pub bytes_written: u64,
    pub keys_deleted: u64,
}

/// The key space, divided into consecutive segments.
#[derive(Debug)]
pub struct Segments {
    /// Sorted start keys. The first is the empty key.
    starts: Vec<Bytes>,
    /// The start keys in the index's order-preserving encoding.
    escaped: Vec<Vec<u8>>,
}

/// Accumulates the work of one request per segment. Clones share the counters.
#[derive(Clone)]
pub struct Meter(Arc<Inner>);

struct Inner {
    segments: Arc<Segments>,
    by_segment: Mutex<BTreeMap<usize, Work>>,
}

impl Work {
    /// Returns the work of iterating over one row of size `bytes`.
    pub fn row(bytes: usize) -> Work {
        Work { rows: 1, bytes_read: bytes as u64, ..Work::default() }
    }

    /// Returns the work of looking up one row of size `bytes`.
    pub fn seek(bytes: usize) -> Work {
        Work { seeks: 1, bytes_read: bytes as u64, ..Work::default() }
    }

    /// Scales the read work of a command by the number of members that apply it. Write costs
    /// already include replication.
    pub fn replicated(self, members: u64) -> Work {
        Work {
            scans: self.scans * members,
            rows: self.rows * members,
            seeks: self.seeks * members,
            bytes_read: self.bytes_read * members,
            ..self
        }
    }
}

impl AddAssign for Work {
    fn add_assign(&mut self, other: Work) {
        self.scans += other.scans;
        self.rows += other.rows;
        self.seeks += other.seeks;
        self.bytes_read += other.bytes_read;
        self.bytes_written += other.bytes_written;
        self.keys_deleted += other.keys_deleted;
    }
}

impl Segments {
    /// Splits the key space at `starts`, which may be unsorted and contain duplicates.
    pub fn new(starts: impl Iterator<Item = Bytes>) -> Segments {
        let mut starts: Vec<Bytes> = starts.chain([Bytes::new()]).collect();
        starts.sort();
        starts.dedup();
        Segments { escaped: starts.iter().map(|key| tables::escape(key)).collect(), starts }
    }

    /// The first key of each segment.
    pub fn starts(&self) -> &[Bytes] {
        &self.starts
    }

    /// Returns the index of the segment that contains `key`.
    pub fn index_of(&self, key: &[u8]) -> usize {
        self.starts[1..].partition_point(|start| **start <= *key)
    }

    /// Returns the indexes of the segments that overlap `range`. An empty range maps to the segment
    /// of its start key.
    pub fn overlapping(&self, range: &KeyRange) -> Range<usize> {
        let first = self.index_of(range.start());
        let end = match range {
            KeyRange::One(_) => first,
            KeyRange::Between(_, end) => self.starts.partition_point(|start| start < end),
            KeyRange::From(_) => self.starts.len(),
        };
        first..end.max(first + 1)
    }
}

impl Meter {
    pub fn new(segments: Arc<Segments>) -> Meter {
        Meter(Arc::new(Inner { segments, by_segment: Mutex::default() }))
    }

    /// Returns this thread's meter, for passing to another thread that serves the same request.
    pub fn current() -> Option<Meter> {
        CURRENT.with_borrow(Option::clone)
    }

    /// Drains the recorded work, keyed by segment start.
    pub fn take(&self) -> Vec<(Bytes, Work)> {
        let mut totals = self.0.by_segment.lock().unwrap_or_else(PoisonError::into_inner);
        let entries = std::mem::take(&mut *totals).into_iter();
        entries.map(|(segment, work)| (self.0.segments.starts[segment].clone(), work)).collect()
    }

    /// Runs `future` with this meter installed.
    pub async fn scope<T>(self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        poll_fn(|context| measure(Some(&self), || future.as_mut().poll(context))).await
    }
}

/// Runs `f` with `meter` installed, if given.
pub fn measure<T>(meter: Option<&Meter>, f: impl FnOnce() -> T) -> T {
    /// Restores the previous meter, even on panic.
    struct Restore(Option<Meter>);

    impl Drop for Restore {
        fn drop(&mut self) {
            CURRENT.set(self.0.take());
        }
    }

    let _restore = meter.map(|meter| Restore(CURRENT.replace(Some(meter.clone()))));
    f()
}

/// Records work on a key.
pub fn record(key: &[u8], work: Work) {
    record_in(work, |segments| segments.index_of(key));
}

/// Records work on a key in [`tables::escape`] form.
pub fn record_escaped(key: &[u8], work: Work) {
    record_in(work, |segments| segments.escaped[1..].partition_point(|start| **start <= *key));
}

fn record_in(work: Work, segment: impl FnOnce(&Segments) -> usize) {
    CURRENT.with_borrow(|meter| {
        if let Some(Meter(inner)) = meter {
            let mut totals = inner.by_segment.lock().unwrap_or_else(PoisonError::into_inner);
            *totals.entry(segment(&inner.segments)).or_default() += work;
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn segments() -> Arc<Segments> {
        Arc::new(Segments::new(["c", "b", "c"].map(Bytes::from).into_iter()))
    }

    #[test]
    fn range_maps_to_overlapping_segments() {
        let span = |key: &'static str, end: &'static str| {
            segments().overlapping(&KeyRange::from_wire(key.into(), end.into()))
        };
        assert_eq!([span("a", ""), span("b", ""), span("b", "c")], [0..1, 1..2, 1..2]);
        assert_eq!([span("a", "b\0"), span("b", "\0"), span("z", "a")], [0..2, 1..3, 2..3]);
    }

    #[test]
    fn records_per_segment_only_while_measuring() {
        let meter = Meter::new(segments());
        measure(Some(&meter), || {
            record(b"b", Work::row(1));
            record_escaped(&tables::escape(b"b"), Work::row(2));
            record_escaped(&tables::escape(b"a\0"), Work::seek(4));
        });
        record(b"c", Work::row(8));
        let both = Work { rows: 2, ..Work::row(3) };
        assert_eq!(meter.take(), [("".into(), Work::seek(4)), ("b".into(), both)]);
        assert_eq!(meter.take(), []);
    }
}
