//! Watching: events from the apply loop to many watchers, each exactly once and in order.
//!
//! The apply loop feeds *streams*, not watchers: a client may have thousands of watchers on one
//! stream, and a queue for each would cost thousands of times as much time and memory.
//! - [`WatchHub`] knows which keys each stream watches, and puts the events of a revision into the
//!   bounded queues of only those streams that watch one of its keys. Publishing costs a look-up
//!   per event and a push per stream that wants it; the other streams are not even woken. All
//!   streams share the same events ([`published`]).
//! - A stream that is too slow loses its queue, not its events: it is told from which revision on
//!   it has to read the store ([`feed`]). Nothing waits for it, and it costs no more than an empty
//!   queue.
//! - [`stream`] is the protocol as a state machine without clocks, tasks or sockets: it matches
//!   events with its watchers, and lets those that are behind read the history in bounded passes.
//! - A client that does not keep up gets several revisions in one response ([`responses`]).
//! - [`session`] drives a stream: it waits, and reads the store.
//!
//! No watcher misses an event: its keys are registered under the same lock under which revisions
//! are published. So each revision either is covered by the head that the watcher is given, and
//! then is in the store, or comes through the queue.

mod event_batch;
mod feed;
mod history;
mod key_index;
#[cfg(test)]
pub(crate) mod memory;
mod metering;
mod registry;
mod responses;
mod session;
mod stream;
mod watcher;

use std::sync::{
    Arc, Mutex, MutexGuard,
    atomic::{AtomicI64, AtomicUsize, Ordering},
};

use tokio::sync::Semaphore;

pub use metering::{Metering, ReplayTicket};
pub use session::Session;
pub(crate) use {stream::refusal::DUPLICATE_ID, watcher::NO_WATCHER};

use crate::{
    mvcc::{self, View},
    storage::Storage,
    watch::{
        feed::{Feed, FeedBounds, Missed},
        history::History,
        registry::{Registry, StreamId},
        responses::ResponseBounds,
        stream::Stream,
    },
};
use base::proto::etcdserverpb::{WatchCreateRequest, WatchRequest, watch_request::RequestUnion};
use base::{
    proto::SharedEvent,
    types::{KeyRange, Revision},
};

/// All events of one revision, encoded once.
#[derive(Clone, Debug)]
pub struct Batch {
    pub revision: Revision,
    pub events: Arc<[SharedEvent]>,
}

/// How many streams and watchers there are, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub streams: usize,
    pub watchers: usize,
    /// Watchers that are behind and read the store.
    pub catching_up: usize,
    /// Events in the queues of streams, including those of other keys in the same revisions.
    pub pending_events: usize,
}

/// Where the apply loop publishes and watchers subscribe. Clones share it.
#[derive(Clone)]
pub struct WatchHub {
    shared: Arc<Shared>,
}

struct Shared {
    open: OpenHistory,
    bounds: Bounds,
    /// The newest published revision. Changes under the lock of `registry`, after the queues.
    head: AtomicI64,
    registry: Mutex<Registry>,
    catching_up: AtomicUsize,
    turns: Arc<Semaphore>,
}

/// Opens the history in its current state.
type OpenHistory = Box<dyn Fn() -> Result<Box<dyn History>, mvcc::Error> + Send + Sync>;

/// Limits that keep a slow watcher from costing others anything.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    feed: FeedBounds,
    /// Bytes of stored versions that one read of the history may examine.
    read_bytes: usize,
    responses: ResponseBounds,
    /// Concurrent reads of the history, over all streams.
    reads: usize,
}

/// - 4,096 batches are 0.2 s of 20,000 writes per second: a stream whose task was held up for that
///   long need not read the store. 4 MiB limit how many large values one stalled stream keeps
///   alive.
/// - 512 KiB are read and sorted out in a few milliseconds, which is how long the live watchers of
///   the same stream wait.
/// - etcd prepares up to 128 responses with one revision each on a stream before it sends up to
///   1,000 revisions in one: a client that looks at single responses sees the same here. Those with
///   several revisions stay small, as many clients accept no more than 4 MiB at once. A client's
///   next request waits until everything that is ready has been sent, so that is also limited to 4
///   MiB.
/// - 4 reads keep a disk busy. After a snapshot all streams want to read at once, and the rest of
///   the server must go on meanwhile.
const BOUNDS: Bounds = Bounds {
    feed: FeedBounds { batches: 4096, bytes: 4 << 20 },
    read_bytes: 512 << 10,
    responses: ResponseBounds {
        separate: 128,
        revisions: 1000,
        bytes: 512 << 10,
        ready_bytes: 4 << 20,
    },
    reads: 4,
};

impl WatchHub {
    /// `head` is the newest revision in `storage`.
    pub fn new(storage: Storage, head: Revision) -> WatchHub {
        let open = move || Ok(Box::new(View::new(storage.snapshot())?) as Box<dyn History>);
        WatchHub::with_history(Box::new(open), head, BOUNDS)
    }

    fn with_history(open: OpenHistory, head: Revision, bounds: Bounds) -> WatchHub {
        let shared = Shared {
            open,
            bounds,
            head: AtomicI64::new(head.get()),
            registry: Mutex::default(),
            catching_up: AtomicUsize::new(0),
            turns: Arc::new(Semaphore::new(bounds.reads)),
        };
        WatchHub { shared: Arc::new(shared) }
    }

    /// Called by the apply loop after the batches have been written, in order of revision. Never
    /// waits: a stream that is behind has to read the store instead.
    pub fn publish(&self, batches: Vec<Batch>) {
        let mut registry = self.registry();
        for batch in batches {
            let revision = batch.revision;
            registry.publish(batch, self.shared.bounds.feed);
            self.shared.head.store(revision.get(), Ordering::Release);
        }
    }

    /// Called after a snapshot has replaced the store, or the revision has jumped: every watcher
    /// then reads the store from its own next revision on.
    pub fn reset(&self, head: Revision) {
        let registry = self.registry();
        registry.miss(Missed { from: self.head().next(), through: head });
        self.shared.head.store(head.get(), Ordering::Release);
    }

    /// The newest revision that watchers are told about.
    pub fn head(&self) -> Revision {
        Revision::from_wire(self.shared.head.load(Ordering::Acquire))
            .expect("only revisions are stored")
    }

    /// Opens a stream with one watcher, whose responses are never split.
    pub fn watch(&self, create: WatchCreateRequest) -> Session {
        let mut session = self.open(usize::MAX);
        session.request(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
        session
    }

    /// Opens a stream. A client that takes fragments gets responses below `max_response_bytes`.
    pub fn open(&self, max_response_bytes: usize) -> Session {
        Session::new(self.clone(), Stream::new(self.subscribe(), max_response_bytes))
    }

    pub fn counts(&self) -> Counts {
        let (watchers, feeds) = {
            let registry = self.registry();
            (registry.watchers(), registry.feeds())
        };
        Counts {
            streams: feeds.len(),
            watchers,
            catching_up: self.shared.catching_up.load(Ordering::Relaxed),
            // The registry is unlocked again, so the apply loop can go on.
            pending_events: feeds.iter().map(|feed| feed.pending_events()).sum(),
        }
    }

    fn subscribe(&self) -> Subscription {
        let feed = Arc::new(Feed::default());
        let id = self.registry().subscribe(Arc::clone(&feed));
        Subscription { hub: self.clone(), id, feed, catching_up: 0 }
    }

    fn registry(&self) -> MutexGuard<'_, Registry> {
        self.shared.registry.lock().expect("nothing panics while it holds the registry")
    }
}

/// One stream's place in the hub. Dropping it gives up the place; its watchers must be removed
/// first.
struct Subscription {
    hub: WatchHub,
    id: StreamId,
    feed: Arc<Feed>,
    /// What this stream has added to the hub's count.
    catching_up: usize,
}

impl Subscription {
    /// Registers a watcher. Of the revisions after the one returned, all with an event in the range
    /// come through the feed; everything earlier is in the store.
    fn add(&self, range: &KeyRange, prev_kv: bool) -> Revision {
        let mut registry = self.hub.registry();
        registry.add(self.id, range, prev_kv);
        self.hub.head()
    }

    fn remove(&self, range: &KeyRange, prev_kv: bool) {
        self.hub.registry().remove(self.id, range, prev_kv);
    }

    fn count_catching_up(&mut self, watchers: usize) {
        let total = &self.hub.shared.catching_up;
        total.fetch_add(watchers, Ordering::Relaxed);
        total.fetch_sub(self.catching_up, Ordering::Relaxed);
        self.catching_up = watchers;
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.count_catching_up(0);
        self.hub.registry().unsubscribe(self.id);
    }
}
