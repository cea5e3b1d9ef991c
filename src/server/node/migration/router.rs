//! The way of clients' requests on every member: into this cluster's log, or on to the source.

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

/// Requests of one member that are at the source at once. Further ones wait.
const AT_SOURCE_MAX: u32 = 4096;

/// Revisions that are remembered as having been made through this member: eight megabytes.
const PASSED_MAX: usize = 1 << 20;

/// A client that has written through a member within this time still uses it.
pub(super) const IN_USE: Duration = Duration::from_secs(15);

/// Pause before the source is tried again with a request that has had no effect.
const RETRY: Duration = Duration::from_millis(50);

/// Decides where requests go. Costs a cluster that is no standby one look. Clones share it.
#[derive(Clone)]
pub struct Passage(Arc<Shared>);

struct Shared {
    parts: Parts,
    /// The way to the source, and what it was made from.
    source: Mutex<Option<(connect::Source, Source)>>,
    /// Shared by all requests that are at the source. Whoever has it alone knows of none.
    at_source: Arc<RwLock<()>>,
    passed: Mutex<VecDeque<i64>>,
    /// When each lease was last renewed at the source through this member.
    renewed: Mutex<HashMap<i64, Instant>>,
    /// When a client last wrote a key that only the source keeps.
    forwarded: Mutex<Option<Instant>>,
    rounds: mpsc::Sender<reads::Waiting>,
    /// When the source was last asked for its revision, and the answer.
    seen: Mutex<Option<(Instant, i64)>>,
}

/// What a passage works with.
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
    /// In the stage of this version.
    Here(u64),
    There(Ticket),
}

/// Lets one request go to the source. A fence waits until it is dropped.
struct Ticket {
    link: Link,
    epoch: u64,
    read_only: bool,
    _at_source: OwnedRwLockReadGuard<()>,
}

impl Passage {
    /// The handle, and the task that asks the source for reads.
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

    /// As this member has applied it.
    pub fn stage(&self) -> Stage {
        self.parts().connections.borrow().standby.stage()
    }

    /// The revisions that the source has made for this member's clients, once the member has
    /// applied a stage and the requests have ended that are at the source. `None` if it stops.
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

    /// A lease is about to be renewed at the source.
    pub(super) fn note_renewed(&self, id: i64) {
        let mut renewed = lock(&self.0.renewed);
        // Amortised by the growth.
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

    /// Waits while there is a fence, or the source can't be reached.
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

    /// `None` if the stage has changed meanwhile.
    async fn try_way(&self) -> Result<Option<Way>, Error> {
        let mut connections = self.parts().connections.clone();
        let unfenced = connections.wait_for(|now| now.standby.stage().unfenced().is_none());
        let before = unfenced.await.map_err(|_| Error::Stopped)?.clone();
        let standby = &before.standby;
        if standby.stage().takes_writes() {
            return Ok(Some(Way::Here(standby.version)));
        }
        // A member that has not heard of a cutover must not write at the source.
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

    /// Never to another cluster that answers at one of the endpoints.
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

    /// Returns when the stage is no longer as it was.
    async fn until(&self, has_changed: impl Fn(&connect::Standby) -> bool) {
        let mut connections = self.parts().connections.clone();
        if connections.wait_for(|now| has_changed(&now.standby)).await.is_err() {
            // The member stops, which whatever else is waited for says.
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

/// Whether what the source says is about the data here.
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
    mutex.lock().expect("no code panics while it holds this lock")
}
