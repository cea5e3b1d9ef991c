//! Session lease for the lock and election workloads. Renewed automatically while the client is
//! blocked, and explicitly afterwards.

use std::{convert::Infallible, time::Duration};

use orrery_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest, LeaseRevokeResponse,
};
use rand::RngExt;
use tokio::time::sleep;

use super::Worker;
use crate::{
    client::{CallError, Client, TIMEOUT},
    history::{Request, RpcReply},
};

/// Timeout of blocking requests. Allows several earlier holders' leases to expire.
const WAIT_TIMEOUT: Duration = Duration::from_secs(8);

/// Extra sleep after a deliberate lease expiry. Expiry may lag by this much, and the next holder
/// needs time to act.
const OVERSLEEP_SECS: std::ops::Range<f64> = 0.5..1.5;

pub(super) struct Lease {
    pub(super) id: i64,
    ttl: Duration,
}

impl Lease {
    pub(super) async fn grant(client: &mut Client, ttl: i64) -> Result<Lease, CallError> {
        let resp: LeaseGrantResponse = client.call(LeaseGrantRequest { ttl, id: 0 }).await?;
        let ttl = Duration::from_secs(u64::try_from(resp.ttl).unwrap_or(0));
        Ok(Lease { id: resp.id, ttl })
    }

    /// Sends a blocking request, renewing the lease while it waits.
    pub(super) async fn wait<A>(
        &self,
        client: &mut Client,
        request: impl Into<Request>,
    ) -> Result<A, CallError>
    where
        A: TryFrom<RpcReply>,
    {
        let mut renewer = Client::new(client.recorder().clone(), client.member());
        client.set_timeout(WAIT_TIMEOUT);
        let result = tokio::select! {
            result = client.call(request) => result,
            never = self.renew_loop(&mut renewer) => match never {},
        };
        client.set_timeout(TIMEOUT);
        result
    }

    /// Renews the lease, ignoring the result so that a holder can act on an expired lease.
    pub(super) async fn renew(&self, client: &mut Client) {
        let _ = client.keep_alive(self.id).await;
    }

    async fn renew_loop(&self, client: &mut Client) -> Infallible {
        loop {
            sleep(self.ttl / 3).await;
            self.renew(client).await;
        }
    }

    /// Sleeps until the lease has expired and another client has taken over.
    pub(super) async fn wait_expired(&self, worker: &mut Worker) {
        let extra = worker.rng.random_range(OVERSLEEP_SECS);
        sleep(self.ttl + Duration::from_secs_f64(extra)).await;
    }

    /// Revokes the lease so that others need not wait for expiry. It may have expired already.
    pub(super) async fn revoke(self, client: &mut Client) {
        let request = LeaseRevokeRequest { id: self.id };
        let _ = client.call::<LeaseRevokeResponse>(request).await;
    }
}
