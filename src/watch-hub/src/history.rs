//! History reads, by which unsynced watchers catch up from the store.

use std::sync::{Arc, Mutex};

use bytes::Bytes;

use crate::{event_batch::SharedBatch, retained::SharedView};
use orrery_memory::Pressure;
use orrery_proto::mvccpb::KeyValue;
use orrery_tables::mvcc::{self, Change, View};
use orrery_types::{KeyRange, Revision, SubRevision};

/// A point-in-time view of the event history.
///
/// Implemented by the store's [`View`], and by an in-memory list in tests.
pub trait History {
    /// See [`View::revision`].
    fn revision(&self) -> Revision;

    /// See [`View::compact_rev`].
    fn compact_rev(&self) -> Option<Revision>;

    /// See [`View::bounded_history`]. `from` must not be compacted. At the end of the history, the
    /// returned revision is the current revision plus 1, even if nothing was read.
    fn history(
        &self,
        ranges: &[KeyRange],
        from: Revision,
        limits: (usize, usize),
    ) -> Result<(Vec<Change>, Revision), mvcc::Error>;

    /// See [`View::share`].
    fn share(&self) -> SharedView;

    /// See [`View::replaced_kv`].
    fn prev_kv(
        &self,
        key: &[u8],
        revision: Revision,
        replaced: Option<SubRevision>,
    ) -> Result<Option<KeyValue>, mvcc::Error>;
}

impl History for View {
    fn share(&self) -> SharedView {
        Arc::new(self.share())
    }

    fn revision(&self) -> Revision {
        self.revision()
    }

    fn compact_rev(&self) -> Option<Revision> {
        self.compact_rev()
    }

    fn history(
        &self,
        ranges: &[KeyRange],
        from: Revision,
        limits: (usize, usize),
    ) -> Result<(Vec<Change>, Revision), mvcc::Error> {
        self.bounded_history(ranges, from, limits)
    }

    fn prev_kv(
        &self,
        key: &[u8],
        revision: Revision,
        replaced: Option<SubRevision>,
    ) -> Result<Option<KeyValue>, mvcc::Error> {
        self.replaced_kv(key, revision, replaced)
    }
}

/// Maximum distinct ranges per read. The store may test every event against each range, so beyond
/// this it is cheaper to read all events and filter them with the stream's index.
const RANGES_PER_READ: usize = 64;

/// Lets only one read at a time load a revision with very many events.
static LARGE_READ: Mutex<()> = Mutex::new(());

/// A bounded history read, shared by watchers of one stream with similar lag.
#[derive(Debug)]
pub(crate) struct HistoryRead {
    pub(crate) from: Revision,
    /// Size limit, applied separately to the events and to their `prev_kv`s.
    pub(crate) max_bytes: usize,
    /// The watchers that the read serves.
    pub(crate) watchers: Vec<WatcherRef>,
    ranges: Vec<KeyRange>,
    /// Ranges whose events need `prev_kv`.
    prev_ranges: Vec<KeyRange>,
}

/// Identifies a watcher across a read. The watch id may be reused before the read completes; the
/// serial number never is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WatcherRef {
    pub(crate) id: i64,
    pub(crate) serial: u64,
}

/// The result of a history read.
#[derive(Debug)]
pub(crate) enum Chunk {
    /// The read started below the compact revision.
    Compacted {
        compact_rev: Revision,
        /// The next revision that the stream can read: `compact_rev`, unless history is retained.
        readable_from: Revision,
    },
    Events {
        /// Oldest first, with `prev_kv` loaded.
        changes: Vec<SharedBatch>,
        /// The first revision that was not read.
        until: Revision,
        /// The store's current revision.
        revision: Revision,
    },
}

impl HistoryRead {
    pub(crate) fn new(from: Revision, max_bytes: usize) -> HistoryRead {
        let watchers = Vec::new();
        let ranges = Vec::new();
        let prev_ranges = Vec::new();
        HistoryRead { from, max_bytes, watchers, ranges, prev_ranges }
    }

    pub(crate) fn add(&mut self, watcher: WatcherRef, range: &KeyRange, prev_kv: bool) {
        self.watchers.push(watcher);
        widen(&mut self.ranges, range);
        if prev_kv {
            widen(&mut self.prev_ranges, range);
        }
    }

    /// Executes the read. The compact revision and the data come from the same view.
    pub(crate) fn run(&self, view: &dyn History) -> Result<Chunk, mvcc::Error> {
        if let Some(compact_rev) = view.compact_rev()
            && self.from < compact_rev
        {
            return Ok(Chunk::Compacted { compact_rev, readable_from: compact_rev });
        }
        let events_max = orrery_memory::limits::revision_events();
        match self.events(view, events_max / 12) {
            Err(error) if error == mvcc::Error::TOO_LARGE => {}
            result => return result,
        }
        let _turn = LARGE_READ.lock();
        if orrery_memory::pressure() == Pressure::Full {
            // The stream asks again, and then waits for memory.
            return Ok(Chunk::Events {
                changes: vec![],
                until: self.from,
                revision: view.revision(),
            });
        }
        self.events(view, events_max)
    }

    fn events(&self, view: &dyn History, events_max: usize) -> Result<Chunk, mvcc::Error> {
        let (history, mut until) =
            view.history(&self.ranges, self.from, (self.max_bytes, events_max))?;
        let mut changes = Vec::new();
        let mut prev_bytes = 0;
        for change in history {
            if prev_bytes >= self.max_bytes {
                until = change.revision;
                break;
            }
            let events = change.events.into();
            let wants_prev = |_, key: &[u8]| self.prev_ranges.iter().any(|r| r.contains(key));
            let batch =
                SharedBatch::new(change.revision, events, wants_prev).with_prev_kvs(view)?;
            prev_bytes += batch.prev_size();
            changes.push(batch);
        }
        Ok(Chunk::Events { changes, until, revision: view.revision() })
    }
}

/// Adds `range`, collapsing `ranges` to the whole key space if there are too many.
fn widen(ranges: &mut Vec<KeyRange>, range: &KeyRange) {
    let all_keys = KeyRange::From(Bytes::new());
    if ranges.first() == Some(&all_keys) || ranges.contains(range) {
        return;
    }
    if ranges.len() == RANGES_PER_READ {
        *ranges = vec![all_keys];
    } else {
        ranges.push(range.clone());
    }
}
