//! The client connection limit. Each connection takes a file descriptor, and failing to open the
//! next log segment is fatal.
//!
//! At the limit, new clients wait to be accepted, as in etcd. One of them may be a liveness probe,
//! whose timeout would get the member killed. Some slots are therefore reserved for connections
//! that make no RPCs, and the oldest such connection is evicted while others wait.

use std::{
    pin::pin,
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep, timeout},
};

/// 1/16 of the slots is reserved for connections that make no RPCs.
const KEPT_PART: usize = 16;
const KEPT_MIN: usize = 16;

/// A new connection is safe from eviction this long, as it may be about to make an RPC.
const PATIENCE: Duration = Duration::from_secs(1);

/// Time after which another connection is evicted if no slot has been freed.
const NEXT_AFTER: Duration = Duration::from_millis(100);

/// Delay between accepts that required an eviction. Evicted clients may reconnect immediately, and
/// each TLS handshake takes 0.5 ms.
const PACE: Duration = Duration::from_millis(2);

/// Minimum interval between warnings about the limit.
const TOLD_EVERY: Duration = Duration::from_mins(1);

/// Limits the total connections of a member's listeners. Cheap to clone.
#[derive(Clone)]
pub struct Places(Arc<Shared>);

struct Shared {
    most: usize,
    /// One permit for each connection that may be open.
    free: Arc<Semaphore>,
    /// One permit for each connection that may make RPCs.
    free_for_calls: Arc<Semaphore>,
    /// Number of listeners waiting for a slot.
    waiting: AtomicUsize,
    /// Evicts the connection that has been evictable the longest.
    wanted: Notify,
    told: Mutex<Option<Instant>>,
    open: Gauge,
    waits: Counter,
}

/// The slot of one connection, released on drop.
pub(super) struct Place {
    places: Places,
    _taken: OwnedSemaphorePermit,
    /// Set once the connection is allowed to make RPCs.
    for_calls: OnceLock<OwnedSemaphorePermit>,
    calls_begun: Notify,
    calls_waiting: AtomicUsize,
    /// Notified when an RPC has to wait for a permit.
    call_queued: Notify,
}

impl Places {
    /// Allows `limit` connections, including those reserved for connections without RPCs.
    pub fn new(most: usize) -> Places {
        let most = most.clamp(2, Semaphore::MAX_PERMITS);
        let kept = (most / KEPT_PART).max(KEPT_MIN).min(most / 2);
        Places(Arc::new(Shared {
            most,
            free: Arc::new(Semaphore::new(most)),
            free_for_calls: Arc::new(Semaphore::new(most - kept)),
            waiting: AtomicUsize::new(0),
            wanted: Notify::new(),
            told: Mutex::default(),
            open: Gauge::default(),
            waits: Counter::default(),
        }))
    }

    pub fn register(&self, registry: &mut Registry) {
        let Shared { most, open, waits, .. } = &*self.0;
        let max = Gauge::<i64>::default();
        max.set(i64::try_from(*most).unwrap_or(i64::MAX));
        registry.register("orrery_client_connections", "Open client connections", open.clone());
        registry.register(
            "orrery_client_connections_max",
            "Maximum client connections allowed by the open file limit",
            max,
        );
        registry.register(
            "orrery_client_connections_waits",
            "Times a connection or its first RPC waited for another connection to close",
            waits.clone(),
        );
    }

    /// Waits until one more connection may be accepted.
    pub(super) async fn take(&self) -> Place {
        let taken = match self.0.free.clone().try_acquire_owned() {
            Ok(taken) => taken,
            Err(_) => self.next_free().await,
        };
        self.0.open.inc();
        Place {
            places: self.clone(),
            _taken: taken,
            for_calls: OnceLock::new(),
            calls_begun: Notify::new(),
            calls_waiting: AtomicUsize::new(0),
            call_queued: Notify::new(),
        }
    }

    async fn next_free(&self) -> OwnedSemaphorePermit {
        let shared = &*self.0;
        self.tell_of_wait();
        let _waiting = Counted::among(&shared.waiting);
        let mut free = pin!(shared.free.clone().acquire_owned());
        let taken = loop {
            shared.wanted.notify_one();
            if let Ok(taken) = timeout(NEXT_AFTER, &mut free).await {
                break taken.expect(OPEN);
            }
        };
        sleep(PACE).await;
        taken
    }

    fn tell_of_wait(&self) {
        let Shared { most, told, waits, .. } = &*self.0;
        waits.inc();
        let mut told = told.lock().unwrap_or_else(PoisonError::into_inner);
        if told.is_none_or(|last| last.elapsed() >= TOLD_EVERY) {
            *told = Some(Instant::now());
            tracing::warn!(
                limit = most,
                "too many client connections for the limit of open files; new connections must \
                 wait"
            );
        }
    }
}

const OPEN: &str = "semaphore is never closed";

impl Place {
    /// Returns whether the connection holds an RPC permit.
    pub(super) fn makes_calls(&self) -> bool {
        self.for_calls.get().is_some()
    }

    /// Tries to acquire an RPC permit without waiting.
    pub(super) fn may_call(&self) -> bool {
        match self.places.0.free_for_calls.clone().try_acquire_owned() {
            Ok(place) => {
                self.keep(place);
                true
            }
            Err(_) => false,
        }
    }

    /// Waits for an RPC permit.
    pub(super) async fn until_it_may_call(&self) {
        self.places.tell_of_wait();
        let _waiting = Counted::among(&self.calls_waiting);
        self.call_queued.notify_one();
        let place = self.places.0.free_for_calls.clone().acquire_owned().await;
        self.keep(place.expect(OPEN));
    }

    /// Stores the permit. Concurrent first RPCs each acquire one, and the extras are released.
    fn keep(&self, place: OwnedSemaphorePermit) {
        if self.for_calls.set(place).is_ok() {
            self.calls_begun.notify_one();
        }
    }

    /// Returns whether any RPC is waiting for a permit, and so has not started.
    pub(super) fn has_calls_waiting(&self) -> bool {
        self.calls_waiting.load(Ordering::Relaxed) > 0
    }

    /// Resolves when the connection must close to free its slot. Never resolves for a connection
    /// that holds an RPC permit.
    pub(super) async fn is_wanted(&self) {
        let Shared { wanted, waiting, .. } = &*self.places.0;
        let asked = async {
            // A queued RPC shows that this is not a probe, and ends the grace period. Waiting it
            // out for hundreds of such connections would exceed a probe's timeout.
            let _ = timeout(PATIENCE, self.call_queued.notified()).await;
            loop {
                wanted.notified().await;
                // The notification may be stale, with no listener waiting any more.
                if waiting.load(Ordering::Relaxed) > 0 {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            () = self.calls_begun.notified() => std::future::pending().await,
            () = asked => (),
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.places.0.open.dec();
    }
}

/// Increments a counter until dropped.
struct Counted<'a>(&'a AtomicUsize);

impl Counted<'_> {
    fn among(count: &AtomicUsize) -> Counted<'_> {
        count.fetch_add(1, Ordering::Relaxed);
        Counted(count)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, future::join_all};

    use super::*;

    /// Spawns a connection that makes no RPCs and closes when evicted.
    fn stranger(place: Place) -> tokio::task::JoinHandle<()> {
        tokio::spawn(async move { place.is_wanted().await })
    }

    #[tokio::test(start_paused = true)]
    async fn whoever_makes_no_calls_goes_when_others_come() {
        let places = Places::new(40);
        let begun = Instant::now();
        let oldest = stranger(places.take().await);
        sleep(PACE).await;
        for _ in 1..40 {
            stranger(places.take().await);
        }
        assert!(begun.elapsed() < PATIENCE, "slots are free");
        sleep(10 * PATIENCE).await;
        assert!(!oldest.is_finished(), "evicted without need");
        let _newcomer = places.take().await;
        assert!(oldest.await.is_ok());
        assert_eq!((places.0.open.get(), places.0.waits.get()), (40, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn whoever_has_just_come_may_stay_for_a_moment() {
        let places = Places::new(2);
        let begun = Instant::now();
        stranger(places.take().await);
        stranger(places.take().await);
        places.take().await;
        assert!(begun.elapsed() >= PATIENCE);
    }

    #[tokio::test(start_paused = true)]
    async fn a_probe_gets_past_hundreds_of_callers_without_a_place() {
        let places = Places::new(40);
        let callers = join_all((0..24).map(|_| places.take())).await;
        assert!(callers.iter().all(Place::may_call));
        let begun = Instant::now();
        for _ in 0..300 {
            let place = places.take().await;
            tokio::spawn(async move {
                tokio::select! {
                    () = place.until_it_may_call() => (),
                    () = place.is_wanted() => (),
                }
            });
        }
        places.take().await;
        assert!(begun.elapsed() < Duration::from_secs(1), "{:?}", begun.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn whoever_makes_calls_stays_and_leaves_some_places_to_others() {
        let places = Places::new(40);
        let mut callers = Vec::new();
        for _ in 0..24 {
            callers.push(places.take().await);
        }
        assert!(callers.iter().all(Place::may_call));
        let asked = join_all(callers.iter().map(Place::is_wanted));
        let one_more = places.take().await;
        assert!(!one_more.may_call());
        for _ in 25..40 {
            stranger(places.take().await);
        }
        let passing = async {
            for _ in 0..100 {
                stranger(places.take().await);
            }
        };
        tokio::select! {
            _ = asked => panic!("evicted a connection with RPCs"),
            () = passing => (),
        }
        let mut wait = Box::pin(one_more.until_it_may_call());
        assert!(wait.as_mut().now_or_never().is_none());
        assert!(one_more.has_calls_waiting());
        callers.pop();
        wait.await;
        assert!(one_more.makes_calls() && !one_more.has_calls_waiting());
    }
}
