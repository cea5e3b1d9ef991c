//! The client connection limit. Each connection takes memory and a file descriptor, and failing to
//! open the next log segment is fatal.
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

use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep, timeout},
};

use orrery_memory::{ACCOUNT, Charge, Class, Share, limits::CONNECTION_BYTES};
use orrery_telemetry::Registrar;

/// 1/16 of the slots is reserved for connections that make no RPCs.
const RESERVED_DIVISOR: usize = 16;
const RESERVED_MIN: usize = 16;

/// A new connection is safe from eviction this long, as it may be about to make an RPC.
const GRACE: Duration = Duration::from_secs(1);

/// Time after which another connection is evicted if no slot has been freed.
const EVICT_RETRY: Duration = Duration::from_millis(100);

/// Delay between accepts that required an eviction. Evicted clients may reconnect immediately, and
/// each TLS handshake takes 0.5 ms.
const ACCEPT_DELAY: Duration = Duration::from_millis(2);

/// Minimum interval between warnings about the limit.
const WARN_INTERVAL: Duration = Duration::from_mins(1);

/// Limits the total connections of a member's listeners. Cheap to clone.
#[derive(Clone)]
pub struct ConnectionLimiter(Arc<Inner>);

struct Inner {
    limit: usize,
    /// One permit for each connection that may be open.
    free: Arc<Semaphore>,
    /// One permit for each connection that may make RPCs.
    rpc_permits: Arc<Semaphore>,
    /// Number of listeners waiting for a slot.
    waiting: AtomicUsize,
    /// Evicts the connection that has been evictable the longest.
    evict: Notify,
    last_warned: Mutex<Option<Instant>>,
    open: Gauge,
    waits: Counter,
}

/// The slot of one connection, released on drop.
pub(super) struct Slot {
    limiter: ConnectionLimiter,
    _permit: OwnedSemaphorePermit,
    share: Share,
    /// For the connection's own buffers.
    _charge: Charge,
    /// Set once the connection is allowed to make RPCs.
    rpc_permit: OnceLock<OwnedSemaphorePermit>,
    rpc_started: Notify,
    queued_rpcs: AtomicUsize,
    /// Notified when an RPC has to wait for a permit.
    rpc_queued: Notify,
}

impl ConnectionLimiter {
    /// Allows `limit` connections, including those reserved for connections without RPCs.
    pub fn new(limit: usize) -> ConnectionLimiter {
        let limit = limit.clamp(2, Semaphore::MAX_PERMITS);
        let reserved = (limit / RESERVED_DIVISOR).max(RESERVED_MIN).min(limit / 2);
        ConnectionLimiter(Arc::new(Inner {
            limit,
            free: Arc::new(Semaphore::new(limit)),
            rpc_permits: Arc::new(Semaphore::new(limit - reserved)),
            waiting: AtomicUsize::new(0),
            evict: Notify::new(),
            last_warned: Mutex::default(),
            open: Gauge::default(),
            waits: Counter::default(),
        }))
    }

    pub fn register(&self, registry: &mut impl Registrar) {
        let Inner { limit, open, waits, .. } = &*self.0;
        let max = Gauge::<i64>::default();
        max.set(i64::try_from(*limit).unwrap_or(i64::MAX));
        registry.register("orrery_client_connections", "Open client connections", open.clone());
        registry.register(
            "orrery_client_connections_max",
            "Maximum client connections allowed by the open file limit and the memory",
            max,
        );
        registry.register(
            "orrery_client_connections_waits",
            "Times a connection or its first RPC waited for another connection to close",
            waits.clone(),
        );
    }

    /// Waits until one more connection may be accepted.
    pub(super) async fn acquire(&self) -> Slot {
        let permit = match self.0.free.clone().try_acquire_owned() {
            Ok(permit) => permit,
            Err(_) => self.evict_and_acquire().await,
        };
        self.0.open.inc();
        let share = Share::new(&ACCOUNT);
        let mut charge = share.empty(Class::Lasting);
        // The limit bounds these charges, and a new connection may be that of a probe.
        charge.force(CONNECTION_BYTES);
        Slot {
            limiter: self.clone(),
            _permit: permit,
            share,
            _charge: charge,
            rpc_permit: OnceLock::new(),
            rpc_started: Notify::new(),
            queued_rpcs: AtomicUsize::new(0),
            rpc_queued: Notify::new(),
        }
    }

    async fn evict_and_acquire(&self) -> OwnedSemaphorePermit {
        let inner = &*self.0;
        self.report_wait();
        let _waiting = CountGuard::new(&inner.waiting);
        let mut free = pin!(inner.free.clone().acquire_owned());
        let permit = loop {
            inner.evict.notify_one();
            if let Ok(permit) = timeout(EVICT_RETRY, &mut free).await {
                break permit.expect(NEVER_CLOSED);
            }
        };
        sleep(ACCEPT_DELAY).await;
        permit
    }

    fn report_wait(&self) {
        let Inner { limit, last_warned, waits, .. } = &*self.0;
        waits.inc();
        let mut last_warned = last_warned.lock().unwrap_or_else(PoisonError::into_inner);
        if last_warned.is_none_or(|last| last.elapsed() >= WARN_INTERVAL) {
            *last_warned = Some(Instant::now());
            tracing::warn!(
                limit,
                "too many client connections for the limit of open files or for the member's \
                 memory; new connections must wait"
            );
        }
    }
}

const NEVER_CLOSED: &str = "semaphore is never closed";

impl Slot {
    /// Returns what the connection holds of the memory account.
    pub(super) fn share(&self) -> &Share {
        &self.share
    }

    /// Returns whether the connection holds an RPC permit.
    pub(super) fn has_permit(&self) -> bool {
        self.rpc_permit.get().is_some()
    }

    /// Tries to acquire an RPC permit without waiting.
    pub(super) fn try_acquire(&self) -> bool {
        match self.limiter.0.rpc_permits.clone().try_acquire_owned() {
            Ok(permit) => {
                self.set_permit(permit);
                true
            }
            Err(_) => false,
        }
    }

    /// Waits for an RPC permit.
    pub(super) async fn acquire(&self) {
        self.limiter.report_wait();
        let _waiting = CountGuard::new(&self.queued_rpcs);
        self.rpc_queued.notify_one();
        let permit = self.limiter.0.rpc_permits.clone().acquire_owned().await;
        self.set_permit(permit.expect(NEVER_CLOSED));
    }

    /// Stores the permit. Concurrent first RPCs each acquire one, and the extras are released.
    fn set_permit(&self, permit: OwnedSemaphorePermit) {
        if self.rpc_permit.set(permit).is_ok() {
            self.rpc_started.notify_one();
        }
    }

    /// Returns whether any RPC is waiting for a permit, and so has not started.
    pub(super) fn has_queued_rpcs(&self) -> bool {
        self.queued_rpcs.load(Ordering::Relaxed) > 0
    }

    /// Resolves when the connection must close to free its slot. Never resolves for a connection
    /// that holds an RPC permit.
    pub(super) async fn evicted(&self) {
        let Inner { evict, waiting, .. } = &*self.limiter.0;
        let eviction = async {
            // A queued RPC shows that this is not a probe, and ends the grace period. Waiting it
            // out for hundreds of such connections would exceed a probe's timeout.
            let _ = timeout(GRACE, self.rpc_queued.notified()).await;
            loop {
                evict.notified().await;
                // The notification may be stale, with no listener waiting any more.
                if waiting.load(Ordering::Relaxed) > 0 {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            () = self.rpc_started.notified() => std::future::pending().await,
            () = eviction => (),
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.limiter.0.open.dec();
    }
}

/// Increments a counter until dropped.
struct CountGuard<'a>(&'a AtomicUsize);

impl CountGuard<'_> {
    fn new(count: &AtomicUsize) -> CountGuard<'_> {
        count.fetch_add(1, Ordering::Relaxed);
        CountGuard(count)
    }
}

impl Drop for CountGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, future::join_all};

    use super::*;

    /// Spawns a connection that makes no RPCs and closes when evicted.
    fn spawn_idle(slot: Slot) -> tokio::task::JoinHandle<()> {
        tokio::spawn(async move { slot.evicted().await })
    }

    #[tokio::test(start_paused = true)]
    async fn evicts_oldest_idle_connection() {
        let limiter = ConnectionLimiter::new(40);
        let start = Instant::now();
        let oldest = spawn_idle(limiter.acquire().await);
        sleep(ACCEPT_DELAY).await;
        for _ in 1..40 {
            spawn_idle(limiter.acquire().await);
        }
        assert!(start.elapsed() < GRACE, "slots are free");
        sleep(10 * GRACE).await;
        assert!(!oldest.is_finished(), "evicted without need");
        let _slot = limiter.acquire().await;
        assert!(oldest.await.is_ok());
        assert_eq!((limiter.0.open.get(), limiter.0.waits.get()), (40, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn new_connection_has_grace_period() {
        let limiter = ConnectionLimiter::new(2);
        let start = Instant::now();
        spawn_idle(limiter.acquire().await);
        spawn_idle(limiter.acquire().await);
        limiter.acquire().await;
        assert!(start.elapsed() >= GRACE);
    }

    #[tokio::test(start_paused = true)]
    async fn probe_is_not_starved_by_queued_rpcs() {
        let limiter = ConnectionLimiter::new(40);
        let callers = join_all((0..24).map(|_| limiter.acquire())).await;
        assert!(callers.iter().all(Slot::try_acquire));
        let start = Instant::now();
        for _ in 0..300 {
            let slot = limiter.acquire().await;
            tokio::spawn(async move {
                tokio::select! {
                    () = slot.acquire() => (),
                    () = slot.evicted() => (),
                }
            });
        }
        limiter.acquire().await;
        assert!(start.elapsed() < Duration::from_secs(1), "{:?}", start.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn rpc_connections_stay_but_cannot_use_reserve() {
        let limiter = ConnectionLimiter::new(40);
        let mut callers = Vec::new();
        for _ in 0..24 {
            callers.push(limiter.acquire().await);
        }
        assert!(callers.iter().all(Slot::try_acquire));
        let eviction = join_all(callers.iter().map(Slot::evicted));
        let extra = limiter.acquire().await;
        assert!(!extra.try_acquire());
        for _ in 25..40 {
            spawn_idle(limiter.acquire().await);
        }
        let churn = async {
            for _ in 0..100 {
                spawn_idle(limiter.acquire().await);
            }
        };
        tokio::select! {
            _ = eviction => panic!("evicted a connection with RPCs"),
            () = churn => (),
        }
        let mut wait = Box::pin(extra.acquire());
        assert!(wait.as_mut().now_or_never().is_none());
        assert!(extra.has_queued_rpcs());
        callers.pop();
        wait.await;
        assert!(extra.has_permit() && !extra.has_queued_rpcs());
    }
}
