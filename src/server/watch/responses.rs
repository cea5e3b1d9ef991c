//! Builds watch responses: batches revisions, and bounds how much is buffered at a time.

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

/// Limits on the number and size of responses built from a stream's backlog.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResponseBounds {
    /// Number of single-revision responses to build before batching starts.
    pub(crate) separate: usize,
    /// Maximum revisions per response.
    pub(crate) revisions: usize,
    /// Maximum event bytes in a multi-revision response.
    pub(crate) bytes: usize,
    /// Maximum event bytes in all buffered responses, not counting the last revision.
    pub(crate) ready_bytes: usize,
}

/// Accumulates the next responses for the watchers of a stream.
///
/// A watcher's events of one revision are never split, except by fragmentation.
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

    /// Returns whether the responses should be sent before adding another revision.
    pub(crate) fn is_full(&self) -> bool {
        self.bytes >= self.bounds.ready_bytes
    }

    /// Adds the events of the next revision that match `watchers`, which must be in `index`.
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

    /// Appends the responses to `outbox`, ordered by first revision and then watch id. The header
    /// revision is `head` if given, otherwise the last revision in the response.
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

    /// Returns the response that takes a watcher's events at `revision`, starting a new one if
    /// necessary. `max_bytes` is an upper bound on their size.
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
