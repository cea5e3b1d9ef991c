//! Watch: delivers events from the apply loop to watchers, exactly once and in order.
//!
//! The apply loop feeds *streams*, not watchers: a stream may carry thousands of watchers, and a
//! queue per watcher would multiply time and memory accordingly.
//! - [`WatchHub`] indexes the keys that each stream watches, and pushes a revision only to the
//!   bounded queues of matching streams. Publishing costs one lookup per event and one push per
//!   matching stream; other streams are not woken. Events are shared between streams
//!   ([`event_batch`]).
//! - A slow stream loses its queue but no events: it gets the revision from which to read the store
//!   ([`feed`]). It never blocks the apply loop, and costs no more than an empty queue.
//! - [`stream`] implements the protocol as a state machine without clocks, tasks or I/O. It matches
//!   events to watchers, and catches up unsynced watchers with bounded history reads.
//! - A slow client gets several revisions per response ([`responses`]).
//! - [`encoder`] sends responses in small chunks, and [`eviction`] closes stalled streams when all
//!   undelivered events together exceed their share of the memory account.
//! - [`session`] drives a stream: it does the waiting and the store reads.
//!
//! No watcher misses an event, because watchers are registered and revisions published under the
//! same lock. Each revision is therefore either at or below the head returned at registration, and
//! thus in the store, or delivered through the queue.

mod encoder;
mod event_batch;
mod eviction;
mod feed;
mod history;
mod key_index;
#[cfg(any(test, feature = "test-util"))]
pub mod memory;
mod metering;
mod pinned_view;
mod registry;
mod responses;
mod retained;
mod session;
mod stream;
mod watcher;

use std::sync::{
    Arc, Mutex, MutexGuard, Weak,
    atomic::{AtomicI64, AtomicUsize, Ordering},
};

use tokio::sync::Semaphore;

pub use encoder::EncodeError;
pub use metering::{Metering, ReplayPermit};
pub use session::Session;
pub use {retained::RetainedHistory, stream::reasons::DUPLICATE_ID, watcher::INVALID_WATCH_ID};

use crate::{
    feed::{Feed, FeedLimits, Gap},
    history::History,
    registry::{Registry, RoutingLimits, StreamId},
    responses::ResponseLimits,
    stream::Stream,
};
use orrery_memory::Pressure;
use orrery_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, watch_request::RequestUnion};
use orrery_storage::Storage;
use orrery_tables::mvcc::{self, Events, View};
use orrery_types::{KeyRange, Revision};

/// All events of one revision.
#[derive(Clone, Debug)]
pub struct Batch {
    pub revision: Revision,
    pub events: Events,
}

/// Stream and watcher counts, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WatchStats {
    pub streams: usize,
    pub watchers: usize,
    /// Watchers that are catching up from the store.
    pub unsynced: usize,
    /// Events in stream queues, including non-matching events of the same revisions.
    pub pending_events: usize,
}

/// Fans out events from the apply loop to watch streams. Cheap to clone.
#[derive(Clone)]
pub struct WatchHub {
    inner: Arc<Inner>,
}

struct Inner {
    open: OpenHistory,
    limits: Limits,
    /// The latest published revision. Updated under the `registry` lock, after the queues.
    head: AtomicI64,
    registry: Mutex<Registry>,
    unsynced: AtomicUsize,
    read_permits: Arc<Semaphore>,
    send_permits: Arc<Semaphore>,
    retained: Mutex<Weak<RetainedHistory>>,
    evictable: eviction::Streams,
}

/// Opens a view of the current history.
type OpenHistory = Box<dyn Fn() -> Result<Box<dyn History>, mvcc::Error> + Send + Sync>;

/// Limits that isolate other clients from a slow watcher.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    feed: FeedLimits,
    routing: RoutingLimits,
    /// Maximum bytes of stored versions scanned per history read.
    read_bytes: usize,
    responses: ResponseLimits,
    /// Maximum concurrent history reads across all streams.
    reads: usize,
}

/// - 4,096 batches are 0.2 s at 20,000 writes per second, so a stream whose task is delayed that
///   long stays synced. 4 MiB bounds the values that a stalled stream keeps in memory.
/// - 200,000 matches take some tens of milliseconds, which does not count as falling behind.
/// - Reading and matching 512 KiB takes a few milliseconds, during which synced watchers on the
///   same stream wait.
/// - etcd buffers up to 128 single-revision responses per stream before it batches up to 1,000
///   revisions per response; matching this gives clients the same response boundaries. Batched
///   responses stay small because many clients reject messages over 4 MiB. A client's next request
///   waits until all ready responses are sent, so those are also limited to 4 MiB. A revision with
///   over 65,536 deliveries to one stream, which take 1 MiB, goes to a few watchers at a time.
/// - 4 concurrent reads saturate a disk. After a snapshot install all streams read at once, and
///   they must not starve the rest of the server.
const LIMITS: Limits = Limits {
    feed: FeedLimits { batches: 4096, bytes: 4 << 20 },
    routing: RoutingLimits { per_key: 32, extra: 200_000 },
    read_bytes: 512 << 10,
    responses: ResponseLimits {
        unbatched: 128,
        revisions: 1000,
        bytes: 512 << 10,
        ready_bytes: 4 << 20,
        fan_out: 1 << 16,
    },
    reads: 4,
};

impl WatchHub {
    /// Creates a hub. `head` is the current revision of `storage`.
    pub fn new(storage: Storage, head: Revision) -> WatchHub {
        let open = move || Ok(Box::new(View::new(storage.snapshot())?) as Box<dyn History>);
        WatchHub::with_history(Box::new(open), head, LIMITS)
    }

    fn with_history(open: OpenHistory, head: Revision, limits: Limits) -> WatchHub {
        let inner = Inner {
            open,
            limits,
            head: AtomicI64::new(head.get()),
            registry: Mutex::default(),
            unsynced: AtomicUsize::new(0),
            read_permits: Arc::new(Semaphore::new(limits.reads)),
            send_permits: Arc::new(Semaphore::new(limits.reads)),
            retained: Mutex::default(),
            evictable: eviction::Streams::default(),
        };
        WatchHub { inner: Arc::new(inner) }
    }

    /// Publishes batches in revision order. The apply loop calls this after writing them. Never
    /// blocks on a stream: a slow stream reads the store instead, as all do if routing the batches
    /// takes too long.
    pub fn publish(&self, batches: Vec<Batch>) {
        let mut registry = self.registry();
        let Limits { feed, mut routing, .. } = self.inner.limits;
        let Some(through) = batches.last().map(|batch| batch.revision) else { return };
        for batch in batches {
            let from = batch.revision;
            if !registry.publish(batch, feed, &mut routing) {
                registry.add_gap(Gap { from, through });
                break;
            }
            self.inner.head.store(from.get(), Ordering::Release);
        }
        self.inner.head.store(through.get(), Ordering::Release);
    }

    /// Makes every watcher catch up from the store, starting at its own next revision. Called after
    /// a snapshot install or a revision jump.
    pub fn reset(&self, head: Revision) {
        if let Some(retained) = self.retained_history() {
            retained.clear();
        }
        let registry = self.registry();
        registry.add_gap(Gap { from: self.head().next(), through: head });
        self.inner.head.store(head.get(), Ordering::Release);
    }

    /// Keeps the history of later compactions until the result is dropped.
    pub fn retain_history(&self) -> Arc<RetainedHistory> {
        let mut current = self.inner.retained.lock().expect("lock is not poisoned");
        let retained = current.upgrade().unwrap_or_default();
        *current = Arc::downgrade(&retained);
        retained
    }

    /// Returns the result of [`WatchHub::retain_history`], if it is still in use.
    pub fn retained_history(&self) -> Option<Arc<RetainedHistory>> {
        self.inner.retained.lock().expect("lock is not poisoned").upgrade()
    }

    /// Returns the latest published revision.
    pub fn head(&self) -> Revision {
        Revision::from_wire(self.inner.head.load(Ordering::Acquire))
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

    pub fn stats(&self) -> WatchStats {
        let (watchers, feeds) = {
            let registry = self.registry();
            (registry.watchers(), registry.feeds())
        };
        WatchStats {
            streams: feeds.len(),
            watchers,
            unsynced: self.inner.unsynced.load(Ordering::Relaxed),
            // Computed outside the registry lock, to avoid blocking the apply loop.
            pending_events: feeds.iter().map(|feed| feed.pending_events()).sum(),
        }
    }

    /// Returns the size of a history read, which a stream holds until its client has received it.
    fn read_bytes(&self) -> usize {
        let bytes = self.inner.limits.read_bytes;
        if orrery_memory::pressure() == Pressure::Low { bytes } else { bytes.div_ceil(16) }
    }

    fn subscribe(&self) -> Subscription {
        let feed = Arc::new(Feed::default());
        let id = self.registry().subscribe(Arc::clone(&feed));
        Subscription { hub: self.clone(), id, feed, unsynced: 0 }
    }

    fn registry(&self) -> MutexGuard<'_, Registry> {
        self.inner.registry.lock().expect("registry lock poisoned")
    }
}

/// A stream's registration with the hub. Unsubscribes on drop; its watchers must be removed first.
struct Subscription {
    hub: WatchHub,
    id: StreamId,
    feed: Arc<Feed>,
    /// This stream's contribution to the hub's count of unsynced watchers.
    unsynced: usize,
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

    fn set_unsynced(&mut self, watchers: usize) {
        let total = &self.hub.inner.unsynced;
        total.fetch_add(watchers, Ordering::Relaxed);
        total.fetch_sub(self.unsynced, Ordering::Relaxed);
        self.unsynced = watchers;
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.set_unsynced(0);
        self.hub.registry().unsubscribe(self.id);
    }
}
