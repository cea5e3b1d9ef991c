//! Builds watch responses: batches revisions, and bounds how much is buffered at a time.

use std::collections::{BTreeMap, VecDeque};

use prost::Message;

use crate::{
    event_batch::{SharedBatch, key},
    key_index::KeyIndex,
    watcher::{Watcher, fragments, response},
};
use orrery_memory::EventMemory;
use orrery_proto::{SharedEvent, etcdserverpb::WatchResponse};
use orrery_types::Revision;

/// Limits on the number and size of responses built from a stream's backlog.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResponseLimits {
    /// Number of single-revision responses to build before batching starts.
    pub(crate) unbatched: usize,
    /// Maximum revisions per response.
    pub(crate) revisions: usize,
    /// Maximum event bytes in a multi-revision response.
    pub(crate) bytes: usize,
    /// Maximum event bytes in all buffered responses, not counting the last revision.
    pub(crate) ready_bytes: usize,
    /// Maximum pairs of an event and a watcher for which a revision is added as a whole.
    pub(crate) fan_out: usize,
}

/// Accumulates the next responses for the watchers of a stream.
///
/// A watcher's events of one revision are never split, except by fragmentation.
pub(crate) struct ResponseBuilder {
    limits: ResponseLimits,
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

impl ResponseBuilder {
    pub(crate) fn new(limits: ResponseLimits) -> ResponseBuilder {
        ResponseBuilder { limits, parts: Vec::new(), bytes: 0 }
    }

    /// Returns whether the responses should be sent before adding another revision.
    pub(crate) fn is_full(&self) -> bool {
        self.bytes >= self.limits.ready_bytes
    }

    /// Adds the events of the next revision that match `watchers`, which must be in `index`.
    /// Returns `false` if only some watchers got theirs; the revision must then be added again.
    pub(crate) fn add(
        &mut self,
        batch: &SharedBatch,
        index: &KeyIndex<i64>,
        watchers: &mut BTreeMap<i64, Watcher>,
    ) -> bool {
        let max_bytes = batch.size + batch.prev_size();
        if self.exceeds_fan_out(batch, index, watchers.len()) {
            return self.add_by_watcher(batch, watchers, max_bytes);
        }
        for (i, event) in batch.events.iter().enumerate() {
            index.for_each_match(key(event), |id| {
                if let Some(watcher) = watchers.get_mut(&id) {
                    self.add_event(batch, i, id, watcher, max_bytes);
                }
            });
        }
        true
    }

    fn exceeds_fan_out(&self, batch: &SharedBatch, index: &KeyIndex<i64>, watchers: usize) -> bool {
        let mut matches = 0;
        watchers > 1
            && batch.len.saturating_mul(watchers) > self.limits.fan_out
            && batch.events.iter().any(|event| {
                index.for_each_match(key(event), |_| matches += 1);
                matches > self.limits.fan_out
            })
    }

    /// Adds a revision for one watcher after another, until the responses are full.
    fn add_by_watcher(
        &mut self,
        batch: &SharedBatch,
        watchers: &mut BTreeMap<i64, Watcher>,
        max_bytes: usize,
    ) -> bool {
        for (id, watcher) in watchers.iter_mut().filter(|(_, it)| it.next <= batch.revision) {
            if self.is_full() {
                return false;
            }
            for i in batch.indexes_in(&watcher.range) {
                self.add_event(batch, i, *id, watcher, max_bytes);
            }
            watcher.next = batch.revision.next();
        }
        true
    }

    /// Adds event `i` of `batch`, if the watcher wants it.
    fn add_event(
        &mut self,
        batch: &SharedBatch,
        i: usize,
        watch_id: i64,
        watcher: &mut Watcher,
        max_bytes: usize,
    ) {
        if watcher.wants(batch.revision, &batch.events[i]) {
            let event = watcher.take(batch, i);
            let bytes = event.encoded_len();
            self.bytes += bytes;
            let part = self.part(watch_id, watcher, batch.revision, max_bytes);
            part.bytes += bytes;
            part.events.push(event);
        }
    }

    /// Appends the responses to `outbox`, ordered by first revision and then watch id. The header
    /// revision is the last one in the response, or `head` in each watcher's final response.
    /// Returns the charge for the responses without their events, which are shared.
    pub(crate) fn finish(
        mut self,
        outbox: &mut VecDeque<WatchResponse>,
        head: Option<Revision>,
        max_fragment_bytes: usize,
    ) -> EventMemory {
        let events: usize = self.parts.iter().map(|part| part.events.capacity()).sum();
        let memory = EventMemory::of_bytes(
            events * size_of::<SharedEvent>() + self.parts.len() * size_of::<WatchResponse>(),
        );
        self.parts.sort_by_key(|part| (part.oldest, part.watch_id));
        outbox.reserve(self.parts.len());
        let parts = self.parts.iter().filter(|_| head.is_some());
        let last: BTreeMap<_, _> = parts.map(|part| (part.watch_id, part.newest)).collect();
        for Part { watch_id, fragment, newest, events, .. } in self.parts {
            // Clients may resume after the header's revision, so it must not cover a later part.
            let head = head.filter(|_| last.get(&watch_id) == Some(&newest));
            let resp = WatchResponse { events, ..response(watch_id, head.or(Some(newest))) };
            if fragment {
                outbox.extend(fragments(resp, max_fragment_bytes))
            } else {
                outbox.push_back(resp)
            }
        }
        memory
    }

    /// Returns the response that takes a watcher's events at `revision`, starting a new one if
    /// necessary. `max_bytes` is an upper bound on their size.
    fn part(
        &mut self,
        watch_id: i64,
        watcher: &mut Watcher,
        revision: Revision,
        max_bytes: usize,
    ) -> &mut Part {
        let last = self.parts.get(watcher.last_part).filter(|part| part.watch_id == watch_id);
        if !last.is_some_and(|last| self.can_append(last, revision, max_bytes)) {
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

    fn can_append(&self, part: &Part, revision: Revision, max_bytes: usize) -> bool {
        part.newest == revision
            || (self.parts.len() >= self.limits.unbatched
                && part.revisions < self.limits.revisions
                && part.bytes + max_bytes <= self.limits.bytes)
    }
}
