//! Client lease requests: keep-alive, time-to-live and listing. All use the leader's clock.

pub mod lessor;

use std::{collections::HashMap, pin::pin, sync::Arc, time::Duration};

use tokio::{
    sync::{Semaphore, mpsc, oneshot},
    time::{Instant, timeout_at},
};

use crate::{
    Error,
    peer_rpc::{
        leader_client::{LeaderClient, LeaderError, LeaderRetry},
        request::PeerRequest,
    },
    queue::{enqueue, independently},
    read::{Freshness, Reader, coalesce},
    redirect::or_redirect,
};
use orrery_proto::peer::{LeaseOrder, LeaseRenew, LeaseTimeToLive, LeasesRenew};
use orrery_raft::Raft;
use orrery_state_machine::View;
use orrery_types::LeaseId;

/// Sentinel TTL in a batch response: the lease cannot be renewed until the reset of its remaining
/// TTL has been replicated.
pub(crate) const TTL_DEFERRED: i64 = -1;

/// Maximum number of renewals queued for the next batch. Further callers block.
const QUEUE_MAX: usize = 4096;

/// Maximum number of concurrent unbatched renewals. Each takes one of the 4,096 request slots of
/// the connection that also carries votes and heartbeats.
const SINGLE_RENEWALS_MAX: usize = 1024;

/// A queued renewal. Dropping the sender makes the caller fall back to an unbatched renewal.
type PendingRenewal = (LeaseId, oneshot::Sender<i64>);

/// The remaining and granted TTL of a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimeToLive {
    /// Seconds left, rounded down.
    pub remaining_secs: i64,
    pub granted_secs: i64,
}

/// Serves client lease requests through the leader. Cheap to clone.
#[derive(Clone)]
pub struct Leases {
    raft: Raft,
    leader: LeaderClient,
    reader: Reader,
    queue: mpsc::Sender<PendingRenewal>,
    single_renewals: Arc<Semaphore>,
    timeout: Duration,
}

impl Leases {
    /// Returns the handle and the renewal batching task, which runs until all handles are dropped.
    pub fn new(
        raft: Raft,
        leader: LeaderClient,
        reader: Reader,
        timeout: Duration,
    ) -> (Leases, impl Future<Output = ()> + Send + 'static) {
        let (queue, rx) = mpsc::channel(QUEUE_MAX);
        let single_renewals = Arc::new(Semaphore::new(SINGLE_RENEWALS_MAX));
        let leases =
            Leases { raft, leader: leader.clone(), reader, queue, single_renewals, timeout };
        let round = move |batch| renew_batch(leader.clone(), batch, timeout);
        (leases, coalesce::run(rx, QUEUE_MAX, round))
    }

    /// Renews a lease through the leader. Returns its granted TTL in seconds, or `None` if it does
    /// not exist.
    ///
    /// # Errors
    /// Fails if no leader responds in time.
    pub async fn keep_alive(&self, id: LeaseId) -> Result<Option<i64>, Error> {
        let deadline = self.deadline();
        let (tx, rx) = oneshot::channel();
        enqueue(&self.queue, (id, tx), deadline).await?;
        let ttl = match timeout_at(deadline, rx).await.map_err(|_| Error::Timeout)? {
            Ok(ttl) => ttl,
            Err(_) => independently(self.clone().renew_single(id, deadline)).await?,
        };
        Ok((ttl > 0).then_some(ttl))
    }

    /// Returns the TTL of a lease, or `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if no leader responds in time.
    pub async fn time_to_live(&self, id: LeaseId) -> Result<Option<TimeToLive>, Error> {
        let request = LeaseTimeToLive { id: id.get() };
        let reply = or_redirect(pin!(self.call(request, self.deadline()))).await?;
        if reply.gone {
            return Ok(None);
        }
        let remaining_secs = reply.remaining_secs;
        let granted_secs = reply.granted_secs;
        Ok(Some(TimeToLive { remaining_secs, granted_secs }))
    }

    /// Returns all leases in order of expiry, with the view they were read from.
    ///
    /// # Errors
    /// Fails if no leader responds in time or the store cannot be read.
    pub async fn list(&self) -> Result<(View, Vec<LeaseId>), Error> {
        let order = or_redirect(pin!(self.call(LeaseOrder {}, self.deadline()))).await?;
        let ranks: HashMap<i64, usize> = order.ids.into_iter().zip(0..).collect();
        // Take only the order from the leader, which may have been deposed since.
        let view = self.reader.view(Freshness::Linearizable).await?;
        let mut ids: Vec<LeaseId> = view.leases()?.into_iter().map(|lease| lease.id).collect();
        ids.sort_by_key(|id| ranks.get(&id.get()).copied().unwrap_or(usize::MAX));
        Ok((view, ids))
    }

    /// Renews one lease outside a batch. Returns the granted TTL, or 0 if it does not exist.
    async fn renew_single(self, id: LeaseId, deadline: Instant) -> Result<i64, Error> {
        let slot = timeout_at(deadline, self.single_renewals.acquire()).await;
        let _slot = slot.map_err(|_| Error::Timeout)?.map_err(|_| Error::Stopped)?;
        Ok(self.call(LeaseRenew { id: id.get() }, deadline).await?.ttl)
    }

    fn deadline(&self) -> Instant {
        Instant::now() + self.raft.plus_failover(self.timeout)
    }

    /// Retries `request` until a leader responds. Lease requests are idempotent, so this is safe.
    async fn call<Q: PeerRequest + Clone>(
        &self,
        request: Q,
        deadline: Instant,
    ) -> Result<Q::Response, Error> {
        let mut retry = LeaderRetry::until(deadline, &self.raft);
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            match self.leader.call_idempotent(request.clone(), remaining).await {
                Ok(response) => return Ok(response),
                Err(LeaderError::Timeout) => return Err(Error::Timeout),
                Err(LeaderError::NoLeader | LeaderError::ConnectionLost) => retry.wait().await?,
            }
        }
    }
}

/// Renews a batch of leases with one request. Any lease that is not renewed falls back to an
/// unbatched renewal, which waits and retries.
async fn renew_batch(leader: LeaderClient, batch: Vec<PendingRenewal>, timeout: Duration) {
    let ids = batch.iter().map(|(id, _)| id.get()).collect();
    let call = leader.call_idempotent(LeasesRenew { ids }, leader.plus_failover(timeout));
    let ttls = call.await.map(|reply| reply.ttls).unwrap_or_default();
    for ((_, tx), ttl) in batch.into_iter().zip(ttls).filter(|(_, ttl)| *ttl != TTL_DEFERRED) {
        // The client may have cancelled.
        let _ = tx.send(ttl);
    }
}
