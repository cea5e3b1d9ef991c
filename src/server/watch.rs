//! Watch: delivers events from the apply loop to watchers, exactly once and in order.
//!
//! The apply loop feeds *streams*, not watchers: a stream may carry thousands of watchers, and a
//! queue per watcher would multiply time and memory accordingly.
//! - [`WatchHub`] indexes the keys that each stream watches, and pushes a revision only to the
//!   bounded queues of matching streams. Publishing costs one lookup per event and one push per
//!   matching stream; other streams are not woken. Events are shared between streams
//!   ([`published`]).
//! - A slow stream loses its queue but no events: it gets the revision from which to read the store
//!   ([`feed`]). It never blocks the apply loop, and costs no more than an empty queue.
//! - [`stream`] implements the protocol as a state machine without clocks, tasks or I/O. It matches
//!   events to watchers, and catches up unsynced watchers with bounded history reads.
//! - A slow client gets several revisions per response ([`responses`]).
//! - [`session`] drives a stream: it does the waiting and the store reads.
//!
//! No watcher misses an event, because watchers are registered and revisions published under the
//! same lock. Each revision is therefore either at or below the head returned at registration, and
//! thus in the store, or delivered through the queue.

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

/// Stream and watcher counts, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub streams: usize,
    pub watchers: usize,
    /// Watchers that are catching up from the store.
    pub catching_up: usize,
    /// Events in stream queues, including non-matching events of the same revisions.
    pub pending_events: usize,
}

/// Fans out events from the apply loop to watch streams. Cheap to clone.
#[derive(Clone)]
pub struct WatchHub {
    shared: Arc<Shared>,
}

struct Shared {
    open: OpenHistory,
    bounds: Bounds,
    /// The latest published revision. Updated under the `registry` lock, after the queues.
    head: AtomicI64,
    registry: Mutex<Registry>,
    catching_up: AtomicUsize,
    turns: Arc<Semaphore>,
}

/// Opens a view of the current history.
type OpenHistory = Box<dyn Fn() -> Result<Box<dyn History>, mvcc::Error> + Send + Sync>;

/// Limits that isolate other clients from a slow watcher.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    feed: FeedBounds,
    /// Maximum bytes of stored versions scanned per history read.
    read_bytes: usize,
    responses: ResponseBounds,
    /// Maximum concurrent history reads across all streams.
    reads: usize,
}

/// - 4,096 batches are 0.2 s at 20,000 writes per second, so a stream whose task is delayed that
///   long stays synced. 4 MiB bounds the values that a stalled stream keeps in memory.
/// - Reading and matching 512 KiB takes a few milliseconds, during which synced watchers on the
///   same stream wait.
/// - etcd buffers up to 128 single-revision responses per stream before it batches up to 1,000
///   revisions per response; matching this gives clients the same response boundaries. Batched
///   responses stay small because many clients reject messages over 4 MiB. A client's next request
///   waits until all ready responses are sent, so those are also limited to 4 MiB.
/// - 4 concurrent reads saturate a disk. After a snapshot install all streams read at once, and
///   they must not starve the rest of the server.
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
    /// Creates a hub. `head` is the current revision of `storage`.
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

    /// Publishes batches in revision order. The apply loop calls this after writing them. Never
    /// blocks on a stream: a slow stream reads the store instead.
    pub fn publish(&self, batches: Vec<Batch>) {
        let mut registry = self.registry();
        for batch in batches {
            let revision = batch.revision;
            registry.publish(batch, self.shared.bounds.feed);
            self.shared.head.store(revision.get(), Ordering::Release);
        }
    }

    /// Makes every watcher catch up from the store, starting at its own next revision. Called after
    /// a snapshot install or a revision jump.
    pub fn reset(&self, head: Revision) {
        let registry = self.registry();
        registry.miss(Missed { from: self.head().next(), through: head });
        self.shared.head.store(head.get(), Ordering::Release);
    }

    /// Returns the latest published revision.
    pub fn head(&self) -> Revision {
        Revision::from_wire(self.shared.head.load(Ordering::Acquire))
            .expect("head is a valid revision")
    }

    /// Opens a stream with one watcher, whose responses are never fragmented.
    pub fn watch(&self, create: WatchCreateRequest) -> Session {
        let mut session = self.open(usize::MAX);
        session.request(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
        session
    }

    /// Opens a stream. Watchers that enable `fragment` get responses below `max_response_bytes`.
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
            // Computed outside the registry lock, to avoid blocking the apply loop.
            pending_events: feeds.iter().map(|feed| feed.pending_events()).sum(),
        }
    }

    fn subscribe(&self) -> Subscription {
        let feed = Arc::new(Feed::default());
        let id = self.registry().subscribe(Arc::clone(&feed));
        Subscription { hub: self.clone(), id, feed, catching_up: 0 }
    }

    fn registry(&self) -> MutexGuard<'_, Registry> {
        self.shared.registry.lock().expect("registry lock poisoned")
    }
}

/// A stream's registration with the hub. Unsubscribes on drop; its watchers must be removed first.
struct Subscription {
    hub: WatchHub,
    id: StreamId,
    feed: Arc<Feed>,
    /// This stream's contribution to the hub's count of unsynced watchers.
    catching_up: usize,
}

impl Subscription {
    /// Registers a watcher and returns the head revision. Later revisions with an event in `range`
    /// arrive through the feed; all others are in the store.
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
