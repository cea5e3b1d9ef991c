//! History reads, by which unsynced watchers catch up from the store.

use bytes::Bytes;

use crate::{
    mvcc::{self, Change, View},
    watch::event_batch::Published,
};
use base::{
    proto::{SharedEvent, mvccpb::KeyValue},
    types::{KeyRange, Revision},
};

/// A point-in-time view of the event history.
///
/// Implemented by the store's [`View`], and by an in-memory list in tests.
pub(crate) trait History {
    /// See [`View::revision`].
    fn revision(&self) -> Revision;

    /// See [`View::compact_rev`].
    fn floor(&self) -> Option<Revision>;

    /// See [`View::history`]. `from` must not be compacted. At the end of the history, the returned
    /// revision is the current revision plus 1, even if nothing was read.
    fn history(
        &self,
        ranges: &[KeyRange],
        from: Revision,
        max_bytes: usize,
    ) -> Result<(Vec<Change>, Revision), mvcc::Error>;

    /// See [`View::prev_kv`].
    fn before(&self, key: &[u8], revision: Revision) -> Result<Option<KeyValue>, mvcc::Error>;
}

impl History for View {
    fn revision(&self) -> Revision {
        self.revision()
    }

    fn floor(&self) -> Option<Revision> {
        self.floor()
    }

    fn history(
        &self,
        ranges: &[KeyRange],
        from: Revision,
        max_bytes: usize,
    ) -> Result<(Vec<Change>, Revision), mvcc::Error> {
        self.history(ranges, from, max_bytes)
    }

    fn before(&self, key: &[u8], revision: Revision) -> Result<Option<KeyValue>, mvcc::Error> {
        self.before(key, revision)
    }
}

/// Maximum distinct ranges per read. The store may test every event against each range, so beyond
/// this it is cheaper to read all events and filter them with the stream's index.
const RANGES_PER_READ: usize = 64;

/// A bounded history read, shared by watchers of one stream with similar lag.
#[derive(Debug)]
pub(crate) struct Read {
    pub(crate) from: Revision,
    /// Size limit, applied separately to the events and to their `prev_kv`s.
    pub(crate) max_bytes: usize,
    /// The watchers that the read serves.
    pub(crate) watchers: Vec<Participant>,
    ranges: Vec<KeyRange>,
    /// Ranges whose events need `prev_kv`.
    previous: Vec<KeyRange>,
}

/// Identifies a watcher across a read. The watch id may be reused before the read completes; the
/// serial number never is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Participant {
    pub(crate) id: i64,
    pub(crate) serial: u64,
}

/// The result of a history read.
#[derive(Debug)]
pub(crate) enum Chunk {
    /// The read started below the compact revision.
    Compacted { floor: Revision },
    Read {
        /// Oldest first, with `prev_kv` loaded.
        changes: Vec<Published>,
        /// The first revision that was not read.
        until: Revision,
        /// The store's current revision.
        revision: Revision,
    },
}

impl Read {
    pub(crate) fn new(from: Revision, max_bytes: usize) -> Read {
        let (watchers, ranges, previous) = (Vec::new(), Vec::new(), Vec::new());
        Read { from, max_bytes, watchers, ranges, previous }
    }

    pub(crate) fn add(&mut self, participant: Participant, range: &KeyRange, previous: bool) {
        self.watchers.push(participant);
        widen(&mut self.ranges, range);
        if previous {
            widen(&mut self.previous, range);
        }
    }

    /// Executes the read. The compact revision and the data come from the same view.
    pub(crate) fn run(&self, view: &dyn History) -> Result<Chunk, mvcc::Error> {
        if let Some(floor) = view.floor()
            && self.from < floor
        {
            return Ok(Chunk::Compacted { floor });
        }
        let (found, mut until) = view.history(&self.ranges, self.from, self.max_bytes)?;
        let (mut changes, mut previous_bytes) = (Vec::new(), 0);
        for change in found {
            if previous_bytes >= self.max_bytes {
                until = change.revision;
                break;
            }
            let events = change.events.into_iter().map(SharedEvent::new).collect();
            let wants_previous = |_, key: &[u8]| self.previous.iter().any(|r| r.contains(key));
            let published =
                Published::new(change.revision, events, wants_previous).with_previous(view)?;
            previous_bytes += published.previous_size();
            changes.push(published);
        }
        Ok(Chunk::Read { changes, until, revision: view.revision() })
    }
}

/// Adds `range`, collapsing `ranges` to the whole key space if there are too many.
fn widen(ranges: &mut Vec<KeyRange>, range: &KeyRange) {
    let everything = KeyRange::From(Bytes::new());
    if ranges.first() == Some(&everything) || ranges.contains(range) {
        return;
    }
    if ranges.len() == RANGES_PER_READ {
        *ranges = vec![everything];
    } else {
        ranges.push(range.clone());
    }
}
