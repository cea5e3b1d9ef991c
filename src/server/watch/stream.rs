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

use crate::watch::{
    Subscription,
    event_batch::{Published, key},
    feed::Missed,
    history::{Chunk, Participant, Read},
    key_index::KeyIndex,
    responses::{ResponseBounds, Responses},
    watcher::{NO_WATCHER, Watcher, response},
};
use base::{
    proto::etcdserverpb::{
        WatchCreateRequest, WatchRequest, WatchResponse, watch_request::RequestUnion,
    },
    types::{KeyRange, Revision},
};

/// Cancel reasons for rejected watchers. Identical to etcd's, because clients compare them.
pub(super) mod refusal {
    pub(super) const BEFORE_HISTORY: &str =
        "etcdserver: mvcc: required revision has been compacted";
    pub(super) const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
    pub(crate) const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";
}

/// Watchers at most this many revisions ahead of the scheduled watcher share its read. After a
/// snapshot install that covers all watchers, yet a watcher far behind does not delay nearly synced
/// ones.
const SHARED_READ_REVISIONS: i64 = 1000;

/// Maximum `prev_kv` lookups done inline; more are moved to another thread. The apply loop has just
/// read these versions, so each lookup takes microseconds.
pub(crate) const LOOK_UPS_AT_ONCE: usize = 64;

/// Maximum ids retained for a client that never cancels its compacted watchers.
const CANCELED_MAX: usize = 4096;

/// Maximum pending progress requests: the size of etcd's per-stream response buffer.
const PROGRESS_REQUESTS_MAX: usize = 128;

pub(crate) struct Stream {
    subscription: Subscription,
    max_response_bytes: usize,
    live: BTreeMap<i64, Watcher>,
    catching_up: BTreeMap<i64, Watcher>,
    /// Index of all watchers, synced or not.
    index: KeyIndex<i64>,
    /// Ids of watchers canceled by compaction. As in etcd, an id stays reserved until the client
    /// also cancels it.
    canceled: BTreeSet<i64>,
    next_id: i64,
    next_serial: u64,
    /// Round-robin cursor: the watcher last scheduled for a history read.
    last_turn: i64,
    /// All synced watchers have been sent all events up to this revision.
    position: Revision,
    /// Revisions drained from the feed, the gap after them, and the head once both are handled.
    inbox: VecDeque<Arc<Published>>,
    missed: Option<Missed>,
    upcoming: Revision,
    outbox: VecDeque<WatchResponse>,
    progress_requests: usize,
    interval_ended: bool,
}

impl Stream {
    pub(crate) fn new(subscription: Subscription, max_response_bytes: usize) -> Stream {
        let head = subscription.hub.head();
        Stream {
            subscription,
            max_response_bytes,
            live: BTreeMap::new(),
            catching_up: BTreeMap::new(),
            index: KeyIndex::default(),
            canceled: BTreeSet::new(),
            next_id: 0,
            next_serial: 0,
            last_turn: 0,
            position: head,
            inbox: VecDeque::new(),
            missed: None,
            upcoming: head,
            outbox: VecDeque::new(),
            progress_requests: 0,
            interval_ended: false,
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
    pub(crate) fn refuse(&mut self, reason: String) {
        let mut refused = response(NO_WATCHER, Some(self.subscription.hub.head()));
        (refused.created, refused.canceled) = (true, true);
        refused.cancel_reason = reason;
        self.outbox.push_back(refused);
    }

    /// Queues a progress request. Requests are coalesced into one while any watcher is unsynced.
    fn request_progress(&mut self) {
        self.progress_requests = match self.catching_up.is_empty() {
            true => (self.progress_requests + 1).min(PROGRESS_REQUESTS_MAX),
            false => 1,
        };
    }

    /// Ends a progress notification interval.
    pub(crate) fn tick(&mut self) {
        self.interval_ended = true;
    }

    /// Delivers revisions from the feed until there is a response to send or the feed is empty.
    ///
    /// Returns the batches whose previous versions must be loaded before delivery can continue.
    pub(crate) fn advance(&mut self) -> Vec<Arc<Published>> {
        while self.outbox.is_empty() {
            self.fill_inbox();
            if self.inbox.is_empty() {
                self.report_progress();
                break;
            }
            let lacking = self.deliver();
            if !lacking.is_empty() {
                return lacking;
            }
        }
        Vec::new()
    }

    /// Converts the inbox to responses, up to the size limit. See [`Stream::advance`].
    fn deliver(&mut self) -> Vec<Arc<Published>> {
        let lacking = self.lacking();
        if !lacking.is_empty() {
            return lacking;
        }
        let mut responses = Responses::new(self.subscription.hub.shared.bounds.responses);
        while let Some(published) = self.inbox.front()
            && !responses.is_full()
            && !self.lacks_previous(published)
        {
            responses.add(published, &self.index, &mut self.live);
            self.position = self.position.max(published.revision);
            self.inbox.pop_front();
        }
        responses.finish(&mut self.outbox, None, self.max_response_bytes);
        Vec::new()
    }

    /// Returns whether a synced watcher needs a `prev_kv` of `batch` that is not loaded yet.
    fn lacks_previous(&self, published: &Published) -> bool {
        let mut lacks = false;
        if published.missing() > 0 {
            for event in published.events.iter() {
                self.index.each_match(key(event), |id| {
                    let wants = |watcher: &Watcher| {
                        watcher.prev_kv && watcher.wants(published.revision, event)
                    };
                    lacks |= self.live.get(&id).is_some_and(wants);
                });
            }
        }
        lacks
    }

    /// Returns the next batch that needs previous versions, and more if they need few lookups.
    fn lacking(&self) -> Vec<Arc<Published>> {
        let mut keys = 0;
        let few = |published: &&Arc<Published>| {
            let is_first = keys == 0;
            keys += published.missing();
            is_first || keys <= LOOK_UPS_AT_ONCE
        };
        let next = self.inbox.iter().take(LOOK_UPS_AT_ONCE);
        next.filter(|published| self.lacks_previous(published)).take_while(few).cloned().collect()
    }

    /// Waits until [`Stream::advance`] may have more to deliver.
    pub(crate) async fn changed(&self) {
        self.subscription.feed.changed().await;
    }

    /// Returns whether any watcher needs a [`Stream::next_read`].
    pub(crate) fn is_catching_up(&self) -> bool {
        !self.catching_up.is_empty()
    }

    /// Returns the range and the lag, in revisions, of the next watcher to read.
    pub(crate) fn next_reader(&self) -> Option<(KeyRange, i64)> {
        let (_, watcher) = self.next_turn()?;
        Some((watcher.range.clone(), self.position.get() - watcher.next.get()))
    }

    fn next_turn(&self) -> Option<(&i64, &Watcher)> {
        let after = (Bound::Excluded(self.last_turn), Bound::Unbounded);
        self.catching_up.range(after).chain(&self.catching_up).next()
    }

    /// Schedules the next history read, round-robin. Pass its result to [`Stream::finish_read`].
    ///
    /// If nothing is delivered in between, a watcher that reads up to the current revision becomes
    /// synced, because the read covers everything delivered before it.
    pub(crate) fn next_read(&mut self) -> Option<Read> {
        let (turn, from) = self.next_turn().map(|(id, watcher)| (*id, watcher.next))?;
        self.last_turn = turn;
        let mut read = Read::new(from, self.subscription.hub.shared.bounds.read_bytes);
        for (&id, watcher) in &self.catching_up {
            let ahead = watcher.next.get() - from.get();
            if (0..=SHARED_READ_REVISIONS).contains(&ahead) {
                let participant = Participant { id, serial: watcher.serial };
                read.add(participant, &watcher.range, watcher.prev_kv);
            }
        }
        Some(read)
    }

    /// Delivers the result of `read` to those of its watchers that still exist.
    pub(crate) fn read(&mut self, read: &Read, chunk: Chunk) {
        match chunk {
            Chunk::Compacted { floor } => self.cancel_below(floor),
            Chunk::Read { changes, until, revision } => {
                // Temporarily move the read's watchers out, so that only they are matched.
                let mut readers = BTreeMap::new();
                for Participant { id, serial } in &read.watchers {
                    if self.catching_up.get(id).is_some_and(|watcher| watcher.serial == *serial) {
                        readers.extend(self.catching_up.remove_entry(id));
                    }
                }
                let until = self.catch_up(&mut readers, &changes, revision).unwrap_or(until);
                for (id, mut watcher) in readers {
                    watcher.next = watcher.next.max(until);
                    // The feed covers all remaining revisions only if none of them was already
                    // delivered, or published before the watcher was registered.
                    let fed = watcher.next > self.position.max(watcher.registered);
                    let place = match fed {
                        true => &mut self.live,
                        false => &mut self.catching_up,
                    };
                    place.insert(id, watcher);
                }
            }
        }
        self.subscription.count_catching_up(self.catching_up.len());
    }

    fn create(&mut self, mut create: WatchCreateRequest) {
        if create.key.is_empty() {
            create.key = Bytes::from_static(b"\0"); // the smallest key
        }
        let range = KeyRange::from_wire(create.key.clone(), create.range_end.clone());
        let refused = if create.start_revision < 0 {
            Some(refusal::BEFORE_HISTORY)
        } else if is_empty(&range) {
            Some(refusal::EMPTY_RANGE)
        } else if create.watch_id != 0 && self.has(create.watch_id) {
            Some(refusal::DUPLICATE_ID)
        } else {
            None
        };
        if let Some(reason) = refused {
            return self.refuse(reason.into());
        }

        let id = if create.watch_id == 0 { self.free_id() } else { create.watch_id };
        let head = self.subscription.add(&range, create.prev_kv);
        self.index.add(&range, id);
        let watcher = Watcher::new(&create, range, head, self.next_serial);
        self.next_serial += 1;
        let place = if watcher.next > head { &mut self.live } else { &mut self.catching_up };
        place.insert(id, watcher);
        self.subscription.count_catching_up(self.catching_up.len());
        self.outbox.push_back(WatchResponse { created: true, ..response(id, Some(head)) });
    }

    /// Cancels a watcher. Unknown ids are ignored.
    fn cancel(&mut self, id: i64) {
        if self.remove(id).is_some() || self.canceled.remove(&id) {
            let head = self.subscription.hub.head();
            self.outbox.push_back(WatchResponse { canceled: true, ..response(id, Some(head)) });
        }
    }

    fn has(&self, id: i64) -> bool {
        self.live.contains_key(&id)
            || self.catching_up.contains_key(&id)
            || self.canceled.contains(&id)
    }

    fn free_id(&mut self) -> i64 {
        while self.has(self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    fn remove(&mut self, id: i64) -> Option<Watcher> {
        let watcher = self.live.remove(&id).or_else(|| self.catching_up.remove(&id))?;
        self.index.remove(&watcher.range, id);
        self.subscription.remove(&watcher.range, watcher.prev_kv);
        self.subscription.count_catching_up(self.catching_up.len());
        Some(watcher)
    }

    /// Refills an empty inbox from the feed.
    fn fill_inbox(&mut self) {
        if self.inbox.is_empty() {
            self.finish_inbox();
            // Read the head first, so that the feed contains everything up to it.
            self.upcoming = self.subscription.hub.head();
            (self.inbox, self.missed) = self.subscription.feed.take();
        }
        if self.inbox.is_empty() {
            self.finish_inbox();
        }
    }

    /// Advances `position` once the inbox is delivered. The remaining revisions are either in the
    /// gap or match no watcher of this stream.
    fn finish_inbox(&mut self) {
        if let Some(missed) = self.missed.take() {
            self.demote(missed);
        }
        self.position = self.position.max(self.upcoming);
    }

    /// Marks the watchers that may have events in `gap` as unsynced.
    fn demote(&mut self, missed: Missed) {
        let behind = self.live.extract_if(.., |_, watcher| watcher.next <= missed.through);
        for (id, mut watcher) in behind {
            watcher.next = watcher.next.max(missed.from);
            self.catching_up.insert(id, watcher);
        }
        self.position = self.position.max(missed.through);
        self.subscription.count_catching_up(self.catching_up.len());
    }

    /// Converts history to responses. Returns the first revision that did not fit and must be read
    /// again.
    fn catch_up(
        &mut self,
        readers: &mut BTreeMap<i64, Watcher>,
        changes: &[Published],
        head: Revision,
    ) -> Option<Revision> {
        let bounds = self.subscription.hub.shared.bounds.responses;
        let mut responses = Responses::new(ResponseBounds { separate: 0, ..bounds });
        let mut rest = changes.iter();
        let left = rest.find(|published| {
            let is_full = responses.is_full();
            if !is_full {
                responses.add(published, &self.index, readers);
            }
            is_full
        });
        responses.finish(&mut self.outbox, Some(head), self.max_response_bytes);
        left.map(|published| published.revision)
    }

    /// Cancels the watchers whose next revision is compacted.
    fn cancel_below(&mut self, floor: Revision) {
        let below = self.catching_up.iter().filter(|(_, watcher)| watcher.next < floor);
        let ids: Vec<i64> = below.map(|(id, _)| *id).collect();
        for id in ids {
            self.remove(id);
            self.keep_canceled(id);
            let mut canceled = response(id, None);
            canceled.canceled = true;
            canceled.compact_revision = floor.get();
            self.outbox.push_back(canceled);
        }
    }

    fn keep_canceled(&mut self, id: i64) {
        if self.canceled.len() == CANCELED_MAX {
            self.canceled.pop_first();
        }
        self.canceled.insert(id);
    }

    /// Sends any due progress notifications. Called only when everything has been delivered.
    fn report_progress(&mut self) {
        let position = self.position;
        if mem::take(&mut self.interval_ended) {
            for (id, watcher) in &mut self.live {
                if watcher.ends_interval_idle() && watcher.may_hear_of(position) {
                    self.outbox.push_back(response(*id, Some(position)));
                }
            }
        }
        // Check first: this runs after every request and delivery, and the body is O(watchers).
        if self.progress_requests > 0 && self.catching_up.is_empty() {
            let requests = mem::take(&mut self.progress_requests);
            // As in etcd, the request is dropped while a watcher starts at a future revision, or
            // was canceled but still holds its id.
            let all_hear = self.live.values().all(|watcher| watcher.may_hear_of(position));
            if !self.live.is_empty() && all_hear && self.canceled.is_empty() {
                let answers = (0..requests).map(|_| response(NO_WATCHER, Some(position)));
                self.outbox.extend(answers);
            }
        }
    }
}

impl Drop for Stream {
    /// Takes the registry lock once per watcher, because the lock blocks the apply loop and a
    /// stream may have thousands of watchers.
    fn drop(&mut self) {
        for watcher in self.live.values().chain(self.catching_up.values()) {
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
