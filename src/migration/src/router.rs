//! Routing of client requests during a migration, on every member: to the local Raft log or to the
//! source cluster.

mod leases;
mod protection;
mod reads;
mod unmigrated_keys;
mod writes;

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use tokio::{
    sync::{OwnedRwLockReadGuard, RwLock, mpsc},
    time::{Instant, sleep, timeout_at},
};

use orrery_concurrency::watch;
use orrery_proto::{
    connect::{self, Stage},
    peer::{Forwarded, ForwardedReply},
};
use orrery_raft::Raft;
use orrery_requests::{
    Error,
    auth::Authenticator,
    lease::Leases,
    proposal::Proposer,
    read::{Freshness, Reader},
};
use orrery_source_client::{Link, SourceClient};
use orrery_state_machine::Rejection;
use orrery_tables::migration::{Connections, Rejection as StandbyError};

/// Maximum concurrent requests that a member forwards to the source. Further requests wait.
const INFLIGHT_MAX: u32 = 4096;

/// Number of revisions remembered as written through this member (8 MiB).
const REVISIONS_MAX: usize = 1 << 20;

/// A member counts as in use for this long after a client writes through it.
pub(super) const IN_USE_WINDOW: Duration = Duration::from_secs(15);

/// Delay before retrying a request that had no effect on the source.
const RETRY: Duration = Duration::from_millis(50);

/// Routes each client request to the local Raft log or to the source cluster. Requests arrive
/// here only during a migration, but it may end while they are here. Cheap to clone.
#[derive(Clone)]
pub struct MigrationRouter(Arc<Inner>);

struct Inner {
    deps: RouterDeps,
    /// The cached source client and the configuration it was built from.
    source: Mutex<Option<(connect::Source, SourceClient)>>,
    /// Read-locked by each forwarded request. Taking the write lock drains them.
    inflight: Arc<RwLock<()>>,
    /// Revisions of the writes forwarded through this member.
    revisions: Mutex<VecDeque<i64>>,
    /// Last renewal time of each lease forwarded through this member.
    renewed: Mutex<HashMap<i64, Instant>>,
    /// Time of the last client write to an unmigrated key.
    forwarded_at: Mutex<Option<Instant>>,
    reads_tx: mpsc::Sender<reads::Waiter>,
    /// Time and result of the last query for the source's revision.
    source_rev: Mutex<Option<(Instant, i64)>>,
}

/// Dependencies of [`MigrationRouter`].
pub struct RouterDeps {
    pub raft: Raft,
    pub proposer: Proposer,
    pub reader: Reader,
    pub leases: Leases,
    pub auth: Authenticator,
    pub connections: watch::Receiver<Arc<Connections>>,
    /// Whether all of this member's client listeners require a certificate.
    pub verifies_clients: bool,
    pub timeout: Duration,
}

enum Route {
    /// Holds the version of the stage in which the route was chosen.
    Local(u64),
    Source(ForwardPermit),
}

/// Allows one request to be forwarded. A write fence waits until all permits are dropped.
struct ForwardPermit {
    link: Link,
    epoch: u64,
    read_only: bool,
    _inflight: OwnedRwLockReadGuard<()>,
}

impl MigrationRouter {
    /// Returns the router and the task that batches revision queries for reads.
    pub fn new(deps: RouterDeps) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (reads_tx, rx) = mpsc::channel(reads::QUEUE_MAX);
        let inflight = Arc::new(RwLock::with_max_readers((), INFLIGHT_MAX));
        let router = Self(Arc::new(Inner {
            deps,
            source: Mutex::default(),
            inflight,
            revisions: Mutex::default(),
            renewed: Mutex::default(),
            forwarded_at: Mutex::default(),
            reads_tx,
            source_rev: Mutex::default(),
        }));
        (router.clone(), router.run_read_batcher(rx))
    }

    /// Returns the locally applied migration stage.
    fn stage(&self) -> Stage {
        self.deps().connections.borrow().standby.stage()
    }

    /// Waits until stage version `req.version` is applied and forwarded requests have drained, then
    /// returns the revisions written through this member. Returns `None` on shutdown.
    pub(crate) async fn drain(&self, req: Forwarded) -> Option<ForwardedReply> {
        let mut connections = self.deps().connections.clone();
        connections.wait_for(|c| c.standby.version >= req.version).await.ok()?;
        drop(self.0.inflight.write().await);
        let revisions = lock(&self.0.revisions);
        Some(ForwardedReply {
            revisions: revisions.iter().copied().filter(|rev| *rev > req.after).collect(),
            forwards: lock(&self.0.forwarded_at).is_some_and(|at| at.elapsed() < IN_USE_WINDOW),
            renewed: lock(&self.0.renewed)
                .keys()
                .copied()
                .take_while(|_| req.wants_renewals)
                .collect(),
            reports_renewals: true,
        })
    }

    /// Records that a lease is about to be renewed on the source.
    pub(super) fn record_renewal(&self, id: i64) {
        let mut renewed = lock(&self.0.renewed);
        // Evict only when full, so that the cost is amortized like growth.
        if renewed.len() == renewed.capacity() {
            renewed.retain(|_, at| at.elapsed() < super::sync::follow::POLL_HISTORY);
            let len = renewed.len();
            renewed.reserve(len);
        }
        renewed.insert(id, Instant::now());
    }

    fn record_revision(&self, revision: i64) {
        let mut revisions = lock(&self.0.revisions);
        if revisions.len() == REVISIONS_MAX {
            revisions.pop_front();
        }
        revisions.push_back(revision);
    }

    /// Chooses a route, waiting while a write fence is up or the source is unreachable.
    async fn select_route(&self, deadline: Instant) -> Result<Route, Error> {
        let mut last_err = None;
        let route = async {
            loop {
                match self.try_route().await {
                    Err(Error::Source(error @ orrery_source_client::Error::Unsent(_))) => {
                        last_err = Some(error)
                    }
                    Ok(None) => continue,
                    Ok(Some(route)) => return Ok(route),
                    Err(error) => return Err(error),
                }
                sleep(RETRY).await;
            }
        };
        let route = timeout_at(deadline, route).await;
        route.unwrap_or_else(|_| Err(last_err.map_or(Error::Timeout, Error::Source)))
    }

    /// Returns `None` if the stage changed concurrently.
    async fn try_route(&self) -> Result<Option<Route>, Error> {
        let mut connections = self.deps().connections.clone();
        let unfenced = connections.wait_for(|c| c.standby.stage().unfenced().is_none());
        let before = unfenced.await.map_err(|_| Error::Stopped)?.clone();
        self.check_protected()?;
        let standby = &before.standby;
        if standby.stage().accepts_writes() {
            return Ok(Some(Route::Local(standby.version)));
        }
        // A member that has not yet applied a cutover must not write to the source.
        self.deps().reader.wait_fresh(Freshness::Linearizable, None).await?;
        let is_same = || connections.borrow().standby.version == standby.version;
        if !is_same() {
            return Ok(None);
        }
        check_follows(&connections.borrow().standby)?;
        let link = self.source_link().await?;
        let _inflight = self.0.inflight.clone().read_owned().await;
        let epoch = standby.epoch;
        let read_only = standby.read_only;
        Ok(is_same().then_some(Route::Source(ForwardPermit { link, epoch, read_only, _inflight })))
    }

    /// Returns a link to the source, never to another cluster at one of its endpoints.
    async fn source_link(&self) -> Result<Link, Error> {
        let ids = self.deps().connections.borrow().source_ids();
        Ok(self.source()?.link_to(&ids).await?)
    }

    fn source(&self) -> Result<SourceClient, Error> {
        let connections = self.deps().connections.borrow().clone();
        let config = connections.get(&connections.standby.name).and_then(|c| c.source.as_ref());
        let config = config.ok_or_else(|| rejected(StandbyError::StageChanged))?;
        let mut cached = lock(&self.0.source);
        if let Some((_, source)) = cached.as_ref().filter(|(old, _)| old == config) {
            return Ok(source.clone());
        }
        Ok(cached.insert((config.clone(), SourceClient::new(config)?)).1.clone())
    }

    /// Waits until the standby state satisfies `has_changed`.
    async fn wait_for(&self, has_changed: impl Fn(&connect::Standby) -> bool) {
        let mut connections = self.deps().connections.clone();
        if connections.wait_for(|c| has_changed(&c.standby)).await.is_err() {
            // The member is stopping; the future raced against this one reports that.
            std::future::pending::<()>().await;
        }
    }

    fn deadline(&self) -> Instant {
        Instant::now() + self.deps().raft.plus_failover(self.deps().timeout)
    }

    fn deps(&self) -> &RouterDeps {
        &self.0.deps
    }
}

/// Fails unless the local data is a complete, current mirror of the source.
fn check_follows(standby: &connect::Standby) -> Result<(), Error> {
    match standby.stage() {
        Stage::Copying => Err(rejected(StandbyError::Copying)),
        Stage::Leaving => Err(rejected(StandbyError::Standby)),
        _ if standby.divergence.is_empty() => Ok(()),
        _ => Err(rejected(StandbyError::Diverged(standby.divergence.clone()))),
    }
}

fn rejected(reason: StandbyError) -> Error {
    Error::Rejected(Rejection::Connection(reason))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("lock is not poisoned")
}
