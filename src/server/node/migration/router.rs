//! Routing of client requests on every member: to the local Raft log or to the source cluster.

mod leases;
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

use crate::{
    migration::{Connections, Rejection as Refused},
    node::{
        Error,
        auth::Credentials,
        lease::Leases,
        proposal::Proposer,
        read::{Freshness, Reader},
    },
    raft::Raft,
    source_client::{self, Link, Source},
    state_machine::Rejection,
};
use base::{
    proto::{
        connect::{self, Stage},
        peer::{Passed, PassedReply},
    },
    sync::watch,
};

/// Maximum concurrent requests that a member forwards to the source. Further requests wait.
const AT_SOURCE_MAX: u32 = 4096;

/// Number of revisions remembered as written through this member (8 MiB).
const PASSED_MAX: usize = 1 << 20;

/// A member counts as in use for this long after a client writes through it.
pub(super) const IN_USE: Duration = Duration::from_secs(15);

/// Delay before retrying a request that had no effect on the source.
const RETRY: Duration = Duration::from_millis(50);

/// Routes each client request to the local Raft log or to the source cluster. Outside a migration
/// this costs one state check. Cheap to clone.
#[derive(Clone)]
pub struct Passage(Arc<Shared>);

struct Shared {
    parts: Parts,
    /// The cached source client and the configuration it was built from.
    source: Mutex<Option<(connect::Source, Source)>>,
    /// Read-locked by each forwarded request. Taking the write lock drains them.
    at_source: Arc<RwLock<()>>,
    /// Revisions of the writes forwarded through this member.
    passed: Mutex<VecDeque<i64>>,
    /// Last renewal time of each lease forwarded through this member.
    renewed: Mutex<HashMap<i64, Instant>>,
    /// Time of the last client write to an unmigrated key.
    forwarded: Mutex<Option<Instant>>,
    rounds: mpsc::Sender<reads::Waiting>,
    /// Time and result of the last query for the source's revision.
    seen: Mutex<Option<(Instant, i64)>>,
}

/// Dependencies of [`RequestRouter`].
pub(crate) struct Parts {
    pub(crate) raft: Raft,
    pub(crate) proposer: Proposer,
    pub(crate) reader: Reader,
    pub(crate) leases: Leases,
    pub(crate) credentials: Credentials,
    pub(crate) connections: watch::Receiver<Arc<Connections>>,
    pub(crate) timeout: Duration,
}

enum Way {
    /// Holds the version of the stage in which the route was chosen.
    Here(u64),
    There(Ticket),
}

/// Allows one request to be forwarded. A write fence waits until all permits are dropped.
struct Ticket {
    link: Link,
    epoch: u64,
    read_only: bool,
    _at_source: OwnedRwLockReadGuard<()>,
}

impl Passage {
    /// Returns the router and the task that batches revision queries for reads.
    pub(crate) fn new(parts: Parts) -> (Passage, impl Future<Output = ()> + Send + 'static) {
        let (rounds, inbox) = mpsc::channel(reads::QUEUE_MAX);
        let at_source = Arc::new(RwLock::with_max_readers((), AT_SOURCE_MAX));
        let (source, passed, renewed, forwarded, seen) = Default::default();
        let passage = Passage(Arc::new(Shared {
            parts,
            source,
            at_source,
            passed,
            renewed,
            forwarded,
            rounds,
            seen,
        }));
        (passage.clone(), passage.make_rounds(inbox))
    }

    /// Returns the locally applied migration stage.
    pub fn stage(&self) -> Stage {
        self.parts().connections.borrow().standby.stage()
    }

    /// Waits until stage version `req.version` is applied and forwarded requests have drained, then
    /// returns the revisions written through this member. Returns `None` on shutdown.
    pub(crate) async fn passed(&self, asked: Passed) -> Option<PassedReply> {
        let mut connections = self.parts().connections.clone();
        connections.wait_for(|now| now.standby.version >= asked.version).await.ok()?;
        drop(self.0.at_source.write().await);
        let passed = lock(&self.0.passed);
        Some(PassedReply {
            revisions: passed.iter().copied().filter(|it| *it > asked.after).collect(),
            forwards: lock(&self.0.forwarded).is_some_and(|at| at.elapsed() < IN_USE),
            renewed: lock(&self.0.renewed)
                .keys()
                .copied()
                .take_while(|_| asked.wants_renewals)
                .collect(),
            tells_renewals: true,
        })
    }

    /// Records that a lease is about to be renewed on the source.
    pub(super) fn note_renewed(&self, id: i64) {
        let mut renewed = lock(&self.0.renewed);
        // Evict only when full, so that the cost is amortized like growth.
        if renewed.len() == renewed.capacity() {
            renewed.retain(|_, at| at.elapsed() < super::sync::follow::LOOKS_KEPT);
            let kept = renewed.len();
            renewed.reserve(kept);
        }
        renewed.insert(id, Instant::now());
    }

    fn note_passed(&self, revision: i64) {
        let mut passed = lock(&self.0.passed);
        if passed.len() == PASSED_MAX {
            passed.pop_front();
        }
        passed.push_back(revision);
    }

    /// Chooses a route, waiting while a write fence is up or the source is unreachable.
    async fn way(&self, deadline: Instant) -> Result<Way, Error> {
        let mut unreached = None;
        let way = async {
            loop {
                match self.try_way().await {
                    Err(Error::Source(error @ source_client::Error::Unsent(_))) => {
                        unreached = Some(error)
                    }
                    Ok(None) => continue,
                    Ok(Some(way)) => return Ok(way),
                    Err(error) => return Err(error),
                }
                sleep(RETRY).await;
            }
        };
        let way = timeout_at(deadline, way).await;
        way.unwrap_or_else(|_| Err(unreached.map_or(Error::Timeout, Error::Source)))
    }

    /// Returns `None` if the stage changed concurrently.
    async fn try_way(&self) -> Result<Option<Way>, Error> {
        let mut connections = self.parts().connections.clone();
        let unfenced = connections.wait_for(|now| now.standby.stage().unfenced().is_none());
        let before = unfenced.await.map_err(|_| Error::Stopped)?.clone();
        let standby = &before.standby;
        if standby.stage().takes_writes() {
            return Ok(Some(Way::Here(standby.version)));
        }
        // A member that has not yet applied a cutover must not write to the source.
        self.parts().reader.reach(Freshness::Linearizable, None).await?;
        let is_same = || connections.borrow().standby.version == standby.version;
        if !is_same() {
            return Ok(None);
        }
        check_follows(&connections.borrow().standby)?;
        let link = self.source_link().await?;
        let _at_source = self.0.at_source.clone().read_owned().await;
        let (epoch, read_only) = (standby.epoch, standby.read_only);
        Ok(is_same().then_some(Way::There(Ticket { link, epoch, read_only, _at_source })))
    }

    /// Returns a link to the source, never to another cluster at one of its endpoints.
    async fn source_link(&self) -> Result<Link, Error> {
        let ids = self.parts().connections.borrow().source_ids();
        Ok(self.source()?.link_to(&ids).await?)
    }

    fn source(&self) -> Result<Source, Error> {
        let connections = self.parts().connections.borrow().clone();
        let given = connections.named(&connections.standby.name).and_then(|it| it.source.as_ref());
        let given = given.ok_or_else(|| refused(Refused::Changed))?;
        let mut kept = lock(&self.0.source);
        if let Some((_, source)) = kept.as_ref().filter(|(made_from, _)| made_from == given) {
            return Ok(source.clone());
        }
        Ok(kept.insert((given.clone(), Source::new(given)?)).1.clone())
    }

    /// Waits until the standby state satisfies `has_changed`.
    async fn until(&self, has_changed: impl Fn(&connect::Standby) -> bool) {
        let mut connections = self.parts().connections.clone();
        if connections.wait_for(|now| has_changed(&now.standby)).await.is_err() {
            // The member is stopping; the future raced against this one reports that.
            std::future::pending::<()>().await;
        }
    }

    fn deadline(&self) -> Instant {
        Instant::now() + self.parts().raft.with_elections(self.parts().timeout)
    }

    fn parts(&self) -> &Parts {
        &self.0.parts
    }
}

/// Fails unless the local data is a complete, current mirror of the source.
fn check_follows(standby: &connect::Standby) -> Result<(), Error> {
    match standby.stage() {
        Stage::Copying => Err(refused(Refused::Copying)),
        Stage::Leaving => Err(refused(Refused::Standby)),
        _ if standby.apart.is_empty() => Ok(()),
        _ => Err(refused(Refused::Apart(standby.apart.clone()))),
    }
}

fn refused(why: Refused) -> Error {
    Error::Rejected(Rejection::Connection(why))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("lock is not poisoned")
}
