//! Reading past changes from the store: how watchers catch up.

use bytes::Bytes;

use crate::{
    mvcc::{self, Change, View},
    watch::event_batch::Published,
};
use base::{
    proto::{SharedEvent, mvccpb::KeyValue},
    types::{KeyRange, Revision},
};

/// The history of the key space as of one moment.
///
/// The store's [`View`] implements it; watchers are tested on one that keeps everything in a list.
pub(crate) trait History {
    /// See [`View::revision`].
    fn revision(&self) -> Revision;

    /// See [`View::floor`].
    fn floor(&self) -> Option<Revision>;

    /// See [`View::history`]. `from` is not below the floor. If the end is reached, the second
    /// value is the revision after the newest, even if there was nothing to read.
    fn history(
        &self,
        ranges: &[KeyRange],
        from: Revision,
        max_bytes: usize,
    ) -> Result<(Vec<Change>, Revision), mvcc::Error>;

    /// See [`View::before`].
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

/// Ranges that a read names individually. The store may check each of them for every event, so with
/// more it is cheaper to take all events and let the stream's index sort them out.
const RANGES_PER_READ: usize = 64;

/// One bounded read of the history, for watchers of one stream that are about equally far behind.
#[derive(Debug)]
pub(crate) struct Read {
    pub(crate) from: Revision,
    /// Limit for the bytes of the versions that it reads, and again for those of the previous
    /// versions.
    pub(crate) max_bytes: usize,
    /// The stream's watchers that take part.
    pub(crate) watchers: Vec<Participant>,
    ranges: Vec<KeyRange>,
    /// Ranges in which events need the previous version of their key.
    previous: Vec<KeyRange>,
}

/// A watcher that takes part in a read. By the time the read is done, another watcher may have its
/// id, but never its serial number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Participant {
    pub(crate) id: i64,
    pub(crate) serial: u64,
}

/// What a read found.
#[derive(Debug)]
pub(crate) enum Chunk {
    /// The read began below the compaction floor.
    Compacted { floor: Revision },
    Read {
        /// Oldest first; previous versions are loaded.
        changes: Vec<Published>,
        /// The first revision that was not read.
        until: Revision,
        /// The newest revision in the store.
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

    /// Floor and data come from the same view.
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

/// Adds a range; if there are too many, one that contains every key replaces them.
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
