//! The Lock service (`v3lockpb`): a mutex that is held until it is unlocked or its lease expires.

use bytes::Bytes;
use tonic::{Request, Status};

use crate::grpc::{
    RpcResult,
    error::LockError,
    local_client::{Client, Services},
    queue::{self, Queue, created_at, first_kv, get, put, single_key},
    status,
};
use orrery_proto::{
    etcdserverpb::TxnRequest,
    v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse, lock_server},
};

pub(crate) struct Lock {
    pub(crate) services: Services,
}

impl lock_server::Lock for Lock {
    async fn lock(&self, req: Request<LockRequest>) -> RpcResult<LockResponse> {
        let client = self.services.client(&req);
        let LockRequest { name, lease } = req.into_inner();
        let locked = lock(&client, &name, lease).await.map_err(status::strip_code)?;
        Ok(client.respond(locked))
    }

    /// Deletes the given key, whether or not it belongs to a lock.
    async fn unlock(&self, req: Request<UnlockRequest>) -> RpcResult<UnlockResponse> {
        let client = self.services.client(&req);
        let deleted = client.delete(req.into_inner().key).await.map_err(status::strip_code)?;
        Ok(client.respond(UnlockResponse { header: deleted.header }))
    }
}

async fn lock(client: &Client, name: &[u8], lease: i64) -> Result<LockResponse, Status> {
    let lease = queue::session(client, lease).await?;
    let queue = Queue::new(client, name);
    let key = queue.key(lease);
    let txn = TxnRequest {
        compare: vec![created_at(&key, 0)],
        success: vec![put(&key, Bytes::new(), lease), get(queue.oldest())],
        failure: vec![get(single_key(&key)), get(queue.oldest())],
    };
    let entry = queue.entry(&key);
    let (joined, mut waiter) = queue.join(key.clone(), txn).await?;
    if first_kv(&joined, 1).is_none_or(|holder| holder.create_revision == waiter.created()) {
        waiter.keep();
        return Ok(LockResponse { header: joined.header, key });
    }
    waiter.wait().await?;
    // The caller's lease may have expired while it waited, passing the lock to the next waiter.
    let current = client.range(entry).await?;
    waiter.keep();
    if current.kvs.is_empty() {
        return Err(LockError::SessionExpired.into());
    }
    Ok(LockResponse { header: current.header, key })
}
