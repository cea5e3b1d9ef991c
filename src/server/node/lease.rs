//! Leases as clients see them: keep-alive and remaining time, answered by the leader's clock.

pub(crate) mod lessor;

use std::{collections::HashMap, sync::Arc, time::Duration};

use tokio::{
    sync::{Semaphore, mpsc, oneshot},
    time::{Instant, timeout_at},
};

use crate::{
    node::{
        Error,
        peer_rpc::{
            leader_client::{Again, AskError, Leader},
            request::Question,
        },
        read::{Freshness, Reader, coalesce},
    },
    raft::Raft,
    state_machine::View,
};
use base::{
    proto::peer::{LeaseOrder, LeaseRenew, LeaseTimeToLive, LeasesRenew},
    types::LeaseId,
};

/// In place of a lease's seconds: other members must first be told that it has its full time again.
pub(crate) const NOT_YET: i64 = -1;

/// Renewals that wait for the next round. Further ones wait for a place in the queue.
const QUEUE_MAX: usize = 4096;

/// Renewals that ask the leader one by one at the same time. Each takes one of the 4,096 request
/// slots of the connection that also carries votes and heartbeats.
const SINGLE_RENEWALS_MAX: usize = 1024;

/// A renewal that waits for a round. It is dropped if it has to be asked for by itself.
type Waiting = (LeaseId, oneshot::Sender<i64>);

/// What is left of a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimeToLive {
    /// Seconds left, rounded down.
    pub remaining_secs: i64,
    pub granted_secs: i64,
}

/// Leases as clients see them. Clones share everything.
#[derive(Clone)]
pub struct Leases {
    raft: Raft,
    leader: Leader,
    reader: Reader,
    rounds: mpsc::Sender<Waiting>,
    single_renewals: Arc<Semaphore>,
    timeout: Duration,
}

impl Leases {
    /// The handle, and the task that makes rounds of renewals until every handle is gone.
    pub(crate) fn new(
        raft: Raft,
        leader: Leader,
        reader: Reader,
        timeout: Duration,
    ) -> (Leases, impl Future<Output = ()> + Send + 'static) {
        let (rounds, inbox) = mpsc::channel(QUEUE_MAX);
        let single_renewals = Arc::new(Semaphore::new(SINGLE_RENEWALS_MAX));
        let leases =
            Leases { raft, leader: leader.clone(), reader, rounds, single_renewals, timeout };
        let round = move |waiting| renew_together(leader.clone(), waiting, timeout);
        (leases, coalesce::share(inbox, QUEUE_MAX, round))
    }

    /// Renews a lease through the leader. The granted seconds; `None` when there is no such lease.
    ///
    /// # Errors
    /// No leader could be asked in time.
    pub async fn keep_alive(&self, id: LeaseId) -> Result<Option<i64>, Error> {
        let (deadline, (sender, answer)) = (self.deadline(), oneshot::channel());
        let shared = async {
            self.rounds.send((id, sender)).await.ok()?;
            answer.await.ok()
        };
        let ttl = match timeout_at(deadline, shared).await.map_err(|_| Error::Timeout)? {
            Some(ttl) => ttl,
            // Boxed: it is large and rare.
            None => Box::pin(self.renew_alone(id, deadline)).await?,
        };
        Ok((ttl > 0).then_some(ttl))
    }

    /// `None` when there is no such lease.
    ///
    /// # Errors
    /// No leader could be asked in time.
    pub async fn time_to_live(&self, id: LeaseId) -> Result<Option<TimeToLive>, Error> {
        let reply = self.ask(LeaseTimeToLive { id: id.get() }, self.deadline()).await?;
        if reply.gone {
            return Ok(None);
        }
        let (remaining_secs, granted_secs) = (reply.remaining_secs, reply.granted_secs);
        Ok(Some(TimeToLive { remaining_secs, granted_secs }))
    }

    /// All leases, the next to run out first, and the view that they were read from.
    ///
    /// # Errors
    /// No leader could be asked in time, or the store can't be read.
    pub async fn list(&self) -> Result<(View, Vec<LeaseId>), Error> {
        let order = self.ask(LeaseOrder {}, self.deadline()).await?;
        let places: HashMap<i64, usize> = order.ids.into_iter().zip(0..).collect();
        // Which leases there are is read here: the leader may have been deposed since.
        let view = self.reader.view(Freshness::Linearizable).await?;
        let mut ids: Vec<LeaseId> = view.leases()?.into_iter().map(|lease| lease.id).collect();
        ids.sort_by_key(|id| places.get(&id.get()).copied().unwrap_or(usize::MAX));
        Ok((view, ids))
    }

    /// Asks the leader outside of a round. The granted seconds; 0 when there is no such lease.
    async fn renew_alone(&self, id: LeaseId, deadline: Instant) -> Result<i64, Error> {
        let slot = timeout_at(deadline, self.single_renewals.acquire()).await;
        let _slot = slot.map_err(|_| Error::Timeout)?.map_err(|_| Error::Stopped)?;
        Ok(self.ask(LeaseRenew { id: id.get() }, deadline).await?.ttl)
    }

    fn deadline(&self) -> Instant {
        Instant::now() + self.raft.with_elections(self.timeout)
    }

    /// Asks until a leader answers. Asking twice is safe: a renewal renewed is a renewal.
    async fn ask<Q: Question + Clone>(
        &self,
        question: Q,
        deadline: Instant,
    ) -> Result<Q::Answer, Error> {
        let mut again = Again::until(deadline, &self.raft);
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.leader.ask_while_it_leads(question.clone(), left).await {
                Ok(answer) => return Ok(answer),
                Err(AskError::Timeout) => return Err(Error::Timeout),
                Err(AskError::NoLeader | AskError::ConnectionLost) => {
                    again.wait().await?;
                }
            }
        }
    }
}

/// Asks the leader once for all. Those that it does not renew, for whatever reason, ask again by
/// themselves: a leader of release 0.1.0 knows no other way.
async fn renew_together(leader: Leader, waiting: Vec<Waiting>, timeout: Duration) {
    let ids = waiting.iter().map(|(id, _)| id.get()).collect();
    let asked = leader.ask_while_it_leads(LeasesRenew { ids }, leader.with_elections(timeout));
    let ttls = asked.await.map(|reply| reply.ttls).unwrap_or_default();
    for ((_, answer), ttl) in waiting.into_iter().zip(ttls).filter(|(_, ttl)| *ttl != NOT_YET) {
        // A client that has given up needs no answer.
        let _ = answer.send(ttl);
    }
}
