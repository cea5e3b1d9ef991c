//! The state machine of one watch stream: consumes requests, events and history, and produces
//! responses.
//!
//! It has no clock, task or I/O; [`super::session`] drives it. A watcher is either *synced* and
//! served from the feed, or *unsynced* and served by history reads. `position` is the revision up
//! to which the feed has been delivered. A watcher becomes synced once it has read past `position`,
//! so no event is lost in the transition.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    mem,
    ops::Bound,
    sync::Arc,
};

use bytes::Bytes;

use crate::{
    Subscription,
    event_batch::{SharedBatch, key},
    feed::Gap,
    history::{Chunk, HistoryRead, WatcherRef},
    key_index::KeyIndex,
    responses::{ResponseBuilder, ResponseLimits},
    watcher::{INVALID_WATCH_ID, Watcher, response},
};
use orrery_memory::EventMemory;
use orrery_proto::etcdserverpb::{
    WatchCreateRequest, WatchRequest, WatchResponse, watch_request::RequestUnion,
};
use orrery_types::{KeyRange, Revision};

/// Cancel reasons for rejected watchers. Identical to etcd's, because clients compare them.
pub(super) mod reasons {
    pub(super) const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
    pub(super) const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
    pub const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";
}

/// Watchers at most this many revisions ahead of the scheduled watcher share its read. After a
/// snapshot install that covers all watchers, yet a watcher far behind does not delay nearly synced
/// ones.
const SHARED_READ_REVISIONS: i64 = 1000;

/// Maximum `prev_kv` lookups done inline; more are moved to another thread. The apply loop has just
/// read these versions, so each lookup takes microseconds.
pub(crate) const INLINE_LOOKUPS_MAX: usize = 64;

/// Maximum ids retained for a client that never cancels its compacted watchers.
const CANCELED_MAX: usize = 4096;

/// Maximum pending progress requests: the size of etcd's per-stream response buffer.
const PROGRESS_REQUESTS_MAX: usize = 128;

pub(crate) struct Stream {
    subscription: Subscription,
    max_response_bytes: usize,
    synced: BTreeMap<i64, Watcher>,
    unsynced: BTreeMap<i64, Watcher>,
    /// Index of all watchers, synced or not.
    index: KeyIndex<i64>,
    /// Ids of watchers canceled by compaction. As in etcd, an id stays reserved until the client
    /// also cancels it.
    canceled: BTreeSet<i64>,
    next_id: i64,
    next_serial: u64,
    /// Round-robin cursor: the watcher last scheduled for a history read.
    last_reader: i64,
    /// All synced watchers have been sent all events up to this revision.
    position: Revision,
    /// Revisions drained from the feed, the gap after them, and the head once both are handled.
    inbox: VecDeque<Arc<SharedBatch>>,
    gap: Option<Gap>,
    inbox_head: Revision,
    outbox: VecDeque<WatchResponse>,
    /// For the last responses with events. They have been sent when the stream next advances.
    outbox_memory: EventMemory,
    progress_requests: usize,
    interval_ended: bool,
    /// Watchers that would resume below this revision are due a progress notification.
    notify_below: Option<Revision>,
}

impl Stream {
    pub(crate) fn new(subscription: Subscription, max_response_bytes: usize) -> Stream {
        let head = subscription.hub.head();
        Stream {
            subscription,
            max_response_bytes,
            synced: BTreeMap::new(),
            unsynced: BTreeMap::new(),
            index: KeyIndex::default(),
            canceled: BTreeSet::new(),
            next_id: 0,
            next_serial: 0,
            last_reader: 0,
            position: head,
            inbox: VecDeque::new(),
            gap: None,
            inbox_head: head,
            outbox: VecDeque::new(),
            outbox_memory: EventMemory::default(),
            progress_requests: 0,
            interval_ended: false,
            notify_below: None,
        }
    }

    /// Pops the next response. Only `revision` is set in its header.
    ///
    /// Callers should drain all responses before providing more input, which bounds the buffer to
    /// the output of one input.
    pub(crate) fn next_response(&mut self) -> Option<WatchResponse> {
        self.outbox.pop_front()
    }

    /// Drains all buffered responses, in order.
    pub(crate) fn take_responses(&mut self) -> VecDeque<WatchResponse> {
        mem::take(&mut self.outbox)
    }

    /// Iterates over the buffered responses.
    pub(crate) fn responses(&self) -> impl Iterator<Item = &WatchResponse> {
        self.outbox.iter()
    }

    pub(crate) fn has_responses(&self) -> bool {
        !self.outbox.is_empty()
    }

    /// Handles a client request. Empty requests are ignored.
    pub(crate) fn request(&mut self, request: WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(create),
            Some(RequestUnion::CancelRequest(cancel)) => self.cancel(cancel.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => self.request_progress(),
            None => (),
        }
    }

    /// Rejects a create request with `reason`.
    pub(crate) fn reject(&mut self, reason: String) {
        let mut resp = response(INVALID_WATCH_ID, Some(self.subscription.hub.head()));
        (resp.created, resp.canceled) = (true, true);
        resp.cancel_reason = reason;
        self.outbox.push_back(resp);
    }

    /// Queues a progress request. Requests are coalesced into one while any watcher is unsynced.
    fn request_progress(&mut self) {
        self.progress_requests = if self.unsynced.is_empty() {
            (self.progress_requests + 1).min(PROGRESS_REQUESTS_MAX)
        } else {
            1
        };
    }

    /// Ends a progress notification interval.
    pub(crate) fn tick(&mut self) {
        self.interval_ended = true;
    }

    /// Requests a progress notification for each watcher that would resume below `compact_rev`.
    pub(crate) fn prepare_resume(&mut self, compact_rev: Option<Revision>) {
        self.notify_below = compact_rev;
    }

    /// Delivers revisions from the feed until there is a response to send or the feed is empty.
    ///
    /// Returns the batches whose previous versions must be loaded before delivery can continue.
    pub(crate) fn advance(&mut self) -> Vec<Arc<SharedBatch>> {
        while self.outbox.is_empty() {
            self.outbox_memory = EventMemory::default();
            self.fill_inbox();
            if self.inbox.is_empty() {
                self.report_progress();
                break;
            }
            let to_load = self.deliver();
            if !to_load.is_empty() {
                return to_load;
            }
        }
        Vec::new()
    }

    /// Returns the number of events that [`Stream::advance`] delivers next. All responses must
    /// have been sent.
    pub(crate) fn next_events(&mut self) -> usize {
        self.outbox_memory = EventMemory::default();
        self.fill_inbox();
        self.inbox.iter().map(|batch| batch.len).sum()
    }

    /// Converts the inbox to responses, up to the size limit. See [`Stream::advance`].
    fn deliver(&mut self) -> Vec<Arc<SharedBatch>> {
        let to_load = self.batches_to_load();
        if !to_load.is_empty() {
            return to_load;
        }
        let mut responses = ResponseBuilder::new(self.subscription.hub.inner.limits.responses);
        while let Some(batch) = self.inbox.front()
            && !responses.is_full()
            && !self.needs_prev_kv(batch)
            && responses.add(batch, &self.index, &mut self.synced)
        {
            self.position = self.position.max(batch.revision);
            self.inbox.pop_front();
        }
        self.outbox_memory = responses.finish(&mut self.outbox, None, self.max_response_bytes);
        Vec::new()
    }

    /// Returns whether a synced watcher needs a `prev_kv` of `batch` that is not loaded yet.
    fn needs_prev_kv(&self, batch: &SharedBatch) -> bool {
        let mut needed = false;
        if batch.pending_lookups() > 0 {
            for event in batch.events.iter() {
                self.index.for_each_match(key(event), |id| {
                    let wants =
                        |watcher: &Watcher| watcher.prev_kv && watcher.wants(batch.revision, event);
                    needed |= self.synced.get(&id).is_some_and(wants);
                });
            }
        }
        needed
    }

    /// Returns the next batch that needs previous versions, and more if they need few lookups.
    fn batches_to_load(&self) -> Vec<Arc<SharedBatch>> {
        let mut keys = 0;
        let fits = |batch: &&Arc<SharedBatch>| {
            let is_first = keys == 0;
            keys += batch.pending_lookups();
            is_first || keys <= INLINE_LOOKUPS_MAX
        };
        let next = self.inbox.iter().take(INLINE_LOOKUPS_MAX);
        next.filter(|batch| self.needs_prev_kv(batch)).take_while(fits).cloned().collect()
    }

    /// Waits until [`Stream::advance`] may have more to deliver.
    pub(crate) async fn changed(&self) {
        self.subscription.feed.changed().await;
    }

    /// Returns whether any watcher needs a [`Stream::next_read`].
    pub(crate) fn has_unsynced(&self) -> bool {
        !self.unsynced.is_empty()
    }

    /// Returns the range and the lag, in revisions, of the next watcher to read.
    pub(crate) fn next_reader(&self) -> Option<(KeyRange, i64)> {
        let (_, watcher) = self.next_unsynced()?;
        Some((watcher.range.clone(), self.position.get() - watcher.next.get()))
    }

    fn next_unsynced(&self) -> Option<(&i64, &Watcher)> {
        let after = (Bound::Excluded(self.last_reader), Bound::Unbounded);
        self.unsynced.range(after).chain(&self.unsynced).next()
    }

    /// Schedules the next history read, round-robin. Pass its result to [`Stream::finish_read`].
    ///
    /// If nothing is delivered in between, a watcher that reads up to the current revision becomes
    /// synced, because the read covers everything delivered before it.
    pub(crate) fn next_read(&mut self) -> Option<HistoryRead> {
        let (reader, from) = self.next_unsynced().map(|(id, watcher)| (*id, watcher.next))?;
        self.last_reader = reader;
        let mut read = HistoryRead::new(from, self.subscription.hub.read_bytes());
        for (&id, watcher) in &self.unsynced {
            let ahead = watcher.next.get() - from.get();
            if (0..=SHARED_READ_REVISIONS).contains(&ahead) {
                let entry = WatcherRef { id, serial: watcher.serial };
                read.add(entry, &watcher.range, watcher.prev_kv);
            }
        }
        Some(read)
    }

    /// Delivers the result of `read` to those of its watchers that still exist.
    pub(crate) fn finish_read(&mut self, read: &HistoryRead, chunk: Chunk) {
        match chunk {
            Chunk::Compacted { compact_rev, readable_from } => {
                self.cancel_compacted(compact_rev, readable_from);
            }
            Chunk::Events { changes, until, revision } => {
                // Temporarily move the read's watchers out, so that only they are matched.
                let mut readers = BTreeMap::new();
                for WatcherRef { id, serial } in &read.watchers {
                    if self.unsynced.get(id).is_some_and(|watcher| watcher.serial == *serial) {
                        readers.extend(self.unsynced.remove_entry(id));
                    }
                }
                let head = (until > revision).then_some(revision);
                let until = self.catch_up(&mut readers, &changes, head).unwrap_or(until);
                for (id, mut watcher) in readers {
                    watcher.next = watcher.next.max(until);
                    // The feed covers all remaining revisions only if none of them was already
                    // delivered, or published before the watcher was registered.
                    let is_synced = watcher.next > self.position.max(watcher.created_at);
                    let group = if is_synced { &mut self.synced } else { &mut self.unsynced };
                    group.insert(id, watcher);
                }
            }
        }
        self.subscription.set_unsynced(self.unsynced.len());
    }

    fn create(&mut self, mut create: WatchCreateRequest) {
        if create.key.is_empty() {
            create.key = Bytes::from_static(b"\0"); // the smallest key
        }
        let range = KeyRange::from_wire(create.key.clone(), create.range_end.clone());
        let error = if create.start_revision < 0 {
            Some(reasons::COMPACTED)
        } else if is_empty(&range) {
            Some(reasons::EMPTY_RANGE)
        } else if create.watch_id != 0 && self.is_id_used(create.watch_id) {
            Some(reasons::DUPLICATE_ID)
        } else {
            None
        };
        if let Some(reason) = error {
            return self.reject(reason.into());
        }

        let id = if create.watch_id == 0 { self.allocate_id() } else { create.watch_id };
        let head = self.subscription.add(&range, create.prev_kv);
        self.index.add(&range, id);
        let watcher = Watcher::new(&create, range, head, self.next_serial);
        self.next_serial += 1;
        let group = if watcher.next > head { &mut self.synced } else { &mut self.unsynced };
        group.insert(id, watcher);
        self.subscription.set_unsynced(self.unsynced.len());
        self.outbox.push_back(WatchResponse { created: true, ..response(id, Some(head)) });
    }

    /// Cancels a watcher. Unknown ids are ignored.
    fn cancel(&mut self, id: i64) {
        if self.remove(id).is_some() || self.canceled.remove(&id) {
            let head = self.subscription.hub.head();
            self.outbox.push_back(WatchResponse { canceled: true, ..response(id, Some(head)) });
        }
    }

    fn is_id_used(&self, id: i64) -> bool {
        self.synced.contains_key(&id)
            || self.unsynced.contains_key(&id)
            || self.canceled.contains(&id)
    }

    fn allocate_id(&mut self) -> i64 {
        while self.is_id_used(self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    fn remove(&mut self, id: i64) -> Option<Watcher> {
        let watcher = self.synced.remove(&id).or_else(|| self.unsynced.remove(&id))?;
        self.index.remove(&watcher.range, id);
        self.subscription.remove(&watcher.range, watcher.prev_kv);
        self.subscription.set_unsynced(self.unsynced.len());
        Some(watcher)
    }

    /// Refills an empty inbox from the feed.
    fn fill_inbox(&mut self) {
        if self.inbox.is_empty() {
            self.finish_inbox();
            // Read the head first, so that the feed contains everything up to it.
            self.inbox_head = self.subscription.hub.head();
            (self.inbox, self.gap) = self.subscription.feed.take();
        }
        if self.inbox.is_empty() {
            self.finish_inbox();
        }
    }

    /// Advances `position` once the inbox is delivered. The remaining revisions are either in the
    /// gap or match no watcher of this stream.
    fn finish_inbox(&mut self) {
        if let Some(gap) = self.gap.take() {
            self.demote(gap);
        }
        self.position = self.position.max(self.inbox_head);
    }

    /// Marks the watchers that may have events in `gap` as unsynced.
    fn demote(&mut self, gap: Gap) {
        let lagging = self.synced.extract_if(.., |_, watcher| watcher.next <= gap.through);
        for (id, mut watcher) in lagging {
            watcher.next = watcher.next.max(gap.from);
            self.unsynced.insert(id, watcher);
        }
        self.position = self.position.max(gap.through);
        self.subscription.set_unsynced(self.unsynced.len());
    }

    /// Converts history to responses. Returns the first revision that did not fit and must be read
    /// again. `head` is the current revision, if `changes` are complete up to it.
    fn catch_up(
        &mut self,
        readers: &mut BTreeMap<i64, Watcher>,
        changes: &[SharedBatch],
        head: Option<Revision>,
    ) -> Option<Revision> {
        let limits = self.subscription.hub.inner.limits.responses;
        let mut responses = ResponseBuilder::new(ResponseLimits { unbatched: 0, ..limits });
        let overflow = changes
            .iter()
            .find(|batch| responses.is_full() || !responses.add(batch, &self.index, readers));
        self.outbox_memory = responses.finish(
            &mut self.outbox,
            head.filter(|_| overflow.is_none()),
            self.max_response_bytes,
        );
        overflow.map(|batch| batch.revision)
    }

    /// Cancels the watchers whose next revision is below `readable_from`.
    fn cancel_compacted(&mut self, compact_rev: Revision, readable_from: Revision) {
        let below = self.unsynced.iter().filter(|(_, watcher)| watcher.next < readable_from);
        let ids: Vec<i64> = below.map(|(id, _)| *id).collect();
        for id in ids {
            self.remove(id);
            self.reserve_id(id);
            let mut canceled = response(id, None);
            canceled.canceled = true;
            canceled.compact_revision = compact_rev.get();
            self.outbox.push_back(canceled);
        }
    }

    fn reserve_id(&mut self, id: i64) {
        if self.canceled.len() == CANCELED_MAX {
            self.canceled.pop_first();
        }
        self.canceled.insert(id);
    }

    /// Sends any due progress notifications. Called only when everything has been delivered.
    fn report_progress(&mut self) {
        let position = self.position;
        if mem::take(&mut self.interval_ended) {
            for (id, watcher) in &mut self.synced {
                if watcher.take_idle() && watcher.has_started(position) {
                    self.outbox.push_back(response(*id, Some(position)));
                }
            }
        }
        if let Some(below) = self.notify_below.take().map(|below| below.min(position)) {
            let due = self.synced.iter().filter(|(_, watcher)| watcher.resumes_at < below);
            self.outbox.extend(due.map(|(id, _)| response(*id, Some(position))));
        }
        // Check first: this runs after every request and delivery, and the body is O(watchers).
        if self.progress_requests > 0 && self.unsynced.is_empty() {
            let requests = mem::take(&mut self.progress_requests);
            // As in etcd, the request is dropped while a watcher starts at a future revision, or
            // was canceled but still holds its id.
            let all_started = self.synced.values().all(|watcher| watcher.has_started(position));
            if !self.synced.is_empty() && all_started && self.canceled.is_empty() {
                let responses = (0..requests).map(|_| response(INVALID_WATCH_ID, Some(position)));
                self.outbox.extend(responses);
            }
        }
    }
}

impl Drop for Stream {
    /// Takes the registry lock once per watcher, because the lock blocks the apply loop and a
    /// stream may have thousands of watchers.
    fn drop(&mut self) {
        for watcher in self.synced.values().chain(self.unsynced.values()) {
            self.subscription.remove(&watcher.range, watcher.prev_kv);
        }
    }
}

fn is_empty(range: &KeyRange) -> bool {
    match range {
        KeyRange::One(_) | KeyRange::From(_) => false,
        KeyRange::Between(start, end) => start >= end,
    }
}

#[cfg(test)]
mod harness;

#[cfg(test)]
mod tests;

#[cfg(test)]
mod model_tests;
