//! Building responses: which revisions share one, and how much is made ready at a time.

use std::collections::{BTreeMap, VecDeque};

use prost::Message;

use crate::watch::{
    event_batch::{Published, key},
    key_index::KeyIndex,
    watcher::{Watcher, fragments, response},
};
use base::{
    proto::{SharedEvent, etcdserverpb::WatchResponse},
    types::Revision,
};

/// How many responses a stream makes of what waits for it, and of what size.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResponseBounds {
    /// Responses with a single revision that are made ready before any has several.
    pub(crate) separate: usize,
    /// Revisions in one response.
    pub(crate) revisions: usize,
    /// Bytes of the events in a response that has several revisions.
    pub(crate) bytes: usize,
    /// Bytes of the events in all responses that are ready, not counting the last revision.
    pub(crate) ready_bytes: usize,
}

/// What is to be sent next to some watchers of a stream.
///
/// A revision is never split between two responses to a watcher.
pub(crate) struct Responses {
    bounds: ResponseBounds,
    parts: Vec<Part>,
    bytes: usize,
}

/// The content of one response.
struct Part {
    watch_id: i64,
    fragment: bool,
    oldest: Revision,
    newest: Revision,
    revisions: usize,
    bytes: usize,
    events: Vec<SharedEvent>,
}

impl Responses {
    pub(crate) fn new(bounds: ResponseBounds) -> Responses {
        Responses { bounds, parts: Vec::new(), bytes: 0 }
    }

    /// Whether these should be sent before another revision is added.
    pub(crate) fn is_full(&self) -> bool {
        self.bytes >= self.bounds.ready_bytes
    }

    /// Adds the events of the next revision that these watchers want; the index must know them.
    pub(crate) fn add(
        &mut self,
        published: &Published,
        index: &KeyIndex<i64>,
        watchers: &mut BTreeMap<i64, Watcher>,
    ) {
        let bytes_max = published.size + published.previous_size();
        for (place, event) in published.events.iter().enumerate() {
            index.each_match(key(event), |id| {
                if let Some(watcher) = watchers.get_mut(&id)
                    && watcher.wants(published.revision, event)
                {
                    let event = watcher.take(published, place);
                    let bytes = event.encoded_len();
                    self.bytes += bytes;
                    let part = self.part((id, watcher), published.revision, bytes_max);
                    part.bytes += bytes;
                    part.events.push(event);
                }
            });
        }
    }

    /// Adds the responses to `outbox` in the order in which they are to be sent: by their first
    /// revision, then by watcher. Their headers have the revision `head`, or else the newest
    /// revision in each.
    pub(crate) fn finish(
        mut self,
        outbox: &mut VecDeque<WatchResponse>,
        head: Option<Revision>,
        fragment_bytes_max: usize,
    ) {
        self.parts.sort_by_key(|part| (part.oldest, part.watch_id));
        outbox.reserve(self.parts.len());
        for Part { watch_id, fragment, newest, events, .. } in self.parts {
            let whole = WatchResponse { events, ..response(watch_id, head.or(Some(newest))) };
            match fragment {
                true => outbox.extend(fragments(whole, fragment_bytes_max)),
                false => outbox.push_back(whole),
            }
        }
    }

    /// The part for a watcher's events of a revision, which take at most `bytes_max` bytes.
    fn part(
        &mut self,
        (watch_id, watcher): (i64, &mut Watcher),
        revision: Revision,
        bytes_max: usize,
    ) -> &mut Part {
        let last = self.parts.get(watcher.last_part).filter(|part| part.watch_id == watch_id);
        if !last.is_some_and(|last| self.may_join(last, revision, bytes_max)) {
            watcher.last_part = self.parts.len();
            self.parts.push(Part {
                watch_id,
                fragment: watcher.fragment,
                oldest: revision,
                newest: revision,
                revisions: 1,
                bytes: 0,
                events: Vec::new(),
            });
        }
        let part = &mut self.parts[watcher.last_part];
        if part.newest != revision {
            part.newest = revision;
            part.revisions += 1;
        }
        part
    }

    fn may_join(&self, part: &Part, revision: Revision, bytes_max: usize) -> bool {
        part.newest == revision
            || (self.parts.len() >= self.bounds.separate
                && part.revisions < self.bounds.revisions
                && part.bytes + bytes_max <= self.bounds.bytes)
    }
}
