//! The Election service (`v3electionpb`): elects one leader at a time and publishes its value.

mod observe;

use bytes::Bytes;
use futures::stream::BoxStream;
use tonic::{Request, Response, Status};

use crate::grpc::{
    RpcResult,
    error::LockError,
    local_client::{Client, Services},
    queue::{self, Queue, created_at, first_kv, get, put, single_key},
    status,
};
use orrery_proto::{
    etcdserverpb::{TxnRequest, TxnResponse},
    v3electionpb::{
        CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse,
        ProclaimRequest, ProclaimResponse, ResignRequest, ResignResponse, election_server,
    },
};

pub(crate) struct Election {
    pub(crate) services: Services,
}

impl election_server::Election for Election {
    async fn campaign(&self, req: Request<CampaignRequest>) -> RpcResult<CampaignResponse> {
        let client = self.services.client(&req);
        let resp = campaign(&client, req.into_inner()).await.map_err(status::strip_code)?;
        Ok(client.respond(resp))
    }

    async fn proclaim(&self, req: Request<ProclaimRequest>) -> RpcResult<ProclaimResponse> {
        let client = self.services.client(&req);
        let ProclaimRequest { leader, value } = req.into_inner();
        let leader = resume(&client, leader).await.map_err(status::strip_code)?;
        let resp = proclaim(&client, &leader, value).await.map_err(status::strip_code)?;
        Ok(client.respond(ProclaimResponse { header: resp.header }))
    }

    async fn leader(&self, req: Request<LeaderRequest>) -> RpcResult<LeaderResponse> {
        let client = self.services.client(&req);
        let oldest = Queue::new(&client, &req.into_inner().name).oldest();
        let range = client.range(oldest).await.map_err(status::strip_code)?;
        let leader = range.kvs.into_iter().next().ok_or(LockError::NoLeader)?;
        Ok(client.respond(LeaderResponse { header: range.header, kv: Some(leader) }))
    }

    type ObserveStream = BoxStream<'static, Result<LeaderResponse, Status>>;

    async fn observe(&self, req: Request<LeaderRequest>) -> RpcResult<Self::ObserveStream> {
        let client = self.services.client(&req);
        let queue = Queue::new(&client, &req.into_inner().name);
        Ok(Response::new(Box::pin(observe::leaders(queue))))
    }

    async fn resign(&self, req: Request<ResignRequest>) -> RpcResult<ResignResponse> {
        let client = self.services.client(&req);
        let leader = req.into_inner().leader;
        let leader = resume(&client, leader).await.map_err(status::strip_code)?;
        let resp = queue::leave(client.clone(), leader.key, leader.rev).await;
        Ok(client.respond(ResignResponse { header: resp.map_err(status::strip_code)?.header }))
    }
}

/// Waits to be elected. Unlike Lock, does not check that the winner's lease is still alive: the
/// leader finds out on Proclaim, and observers see that its key is gone.
async fn campaign(client: &Client, req: CampaignRequest) -> Result<CampaignResponse, Status> {
    let CampaignRequest { name, lease, value } = req;
    let lease = queue::session(client, lease).await?;
    let queue = Queue::new(client, &name);
    let key = queue.key(lease);
    let txn = TxnRequest {
        compare: vec![created_at(&key, 0)],
        success: vec![put(&key, value.clone(), lease)],
        failure: vec![get(single_key(&key))],
    };
    let (joined, mut waiter) = queue.join(key.clone(), txn).await?;
    let created = waiter.created();
    let leader = LeaderKey { name, key: key.clone(), rev: created, lease };
    if first_kv(&joined, 0).is_some_and(|kv| kv.value != value)
        && let Err(status) = proclaim(client, &leader, value).await
    {
        // Best effort: the proclaim error is returned either way.
        let _ = queue::leave(client.clone(), key, created).await;
        return Err(status);
    }
    waiter.wait().await?;
    waiter.keep();
    Ok(CampaignResponse { header: joined.header, leader: Some(leader) })
}

async fn proclaim(
    client: &Client,
    leader: &LeaderKey,
    value: Bytes,
) -> Result<TxnResponse, Status> {
    let compare = vec![created_at(&leader.key, leader.rev)];
    let success = vec![put(&leader.key, value, leader.lease)];
    let resp = client.txn(TxnRequest { compare, success, failure: Vec::new() }).await?;
    if resp.succeeded { Ok(resp) } else { Err(LockError::NotLeader.into()) }
}

/// Returns the request's leader key. Grants a lease if the key names none, even if it goes unused.
async fn resume(client: &Client, leader: Option<LeaderKey>) -> Result<LeaderKey, Status> {
    let leader = leader.ok_or(LockError::LeaderMissing)?;
    let lease = queue::session(client, leader.lease).await?;
    Ok(LeaderKey { lease, ..leader })
}
