//! Lock workload: clients add elements while holding a lock. Some continue past their lease's
//! expiry, so that two clients act as the holder at once.

use std::time::Duration;

use bytes::Bytes;
use orrery_proto::{
    etcdserverpb::{PutResponse, RangeResponse},
    v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse},
};
use rand::RngExt;
use serde_json::json;
use tokio::time::sleep;

use super::{OpResult, Worker, guarded, leased::Lease};
use crate::client::CallError;

const NAME: &str = "lock";

/// Lease TTL in seconds: the server's minimum.
const TTL: i64 = 2;

/// Key prefix of the elements in fenced mode, one key each.
const PREFIX: &str = "element/";

/// Key of the element list in unfenced mode.
const LIST: &str = "elements";

/// Maximum number of adds per acquisition.
const ADDS_MAX: u32 = 4;

/// Probability that the holder sleeps past its lease's expiry before an add.
const EXPIRE_PROB: f64 = 0.02;

/// Probability of renewing the lease before an add.
const RENEW_PROB: f64 = 0.2;

/// Think time before an add.
const THINK_MS: std::ops::Range<u64> = 1..20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// An add applies only if the lock key still exists.
    Fenced,
    /// An add is an unconditional read-modify-write, even if the lock was lost.
    Unfenced,
}

/// An acquired lock.
struct Lock {
    key: String,
    /// Create revision of the key.
    revision: i64,
}

pub(super) async fn step(worker: &mut Worker, kind: Kind) {
    // The failure is already recorded as a call.
    let Ok(lease) = Lease::grant(&mut worker.client, TTL).await else { return };
    if let Some(lock) = acquire(worker, &lease).await {
        for _ in 0..worker.rng.random_range(1..=ADDS_MAX) {
            add(worker, kind, &lease, &lock).await;
        }
        release(worker, &lock).await;
    }
    lease.revoke(&mut worker.client).await;
}

pub(super) async fn final_read(worker: &mut Worker, kind: Kind) -> Result<(), CallError> {
    let op = worker.invoke("final-read", None, json!(null));
    let request = match kind {
        Kind::Fenced => guarded::prefix(PREFIX),
        Kind::Unfenced => guarded::get(LIST),
    };
    let result = worker.client.call::<RangeResponse>(request).await;
    let result = result.map(|response| {
        let elements = match kind {
            Kind::Fenced => response.kvs.iter().map(|kv| parse(&kv.value)).collect(),
            Kind::Unfenced => list(&response),
        };
        (json!(elements), guarded::revision(response.header.as_ref()))
    });
    let outcome = result.as_ref().map(drop).map_err(Clone::clone);
    worker.complete(op, result);
    outcome
}

async fn acquire(worker: &mut Worker, lease: &Lease) -> Option<Lock> {
    let op = worker.invoke("acquire", None, json!(null));
    let acquired = wait(worker, lease).await;
    let result = acquired.as_ref().map_err(Clone::clone);
    worker.complete(
        op,
        result.map(|(lock, rev)| (json!({ "key": lock.key, "revision": lock.revision }), *rev)),
    );
    acquired.ok().map(|(lock, _)| lock)
}

/// Acquires the lock, then reads its key for the create revision, which the lock response lacks.
/// Also returns the read's revision.
async fn wait(worker: &mut Worker, lease: &Lease) -> Result<(Lock, i64), CallError> {
    let request = LockRequest { name: NAME.into(), lease: lease.id };
    let locked: LockResponse = lease.wait(&mut worker.client, request).await?;
    let key = guarded::text(&locked.key);
    let response: RangeResponse = worker.client.call(guarded::get(&key)).await?;
    let Some(kv) = response.kvs.first() else {
        return Err(CallError::definite("NotFound", "lock already lost"));
    };
    Ok((Lock { key, revision: kv.create_revision }, guarded::revision(response.header.as_ref())))
}

async fn add(worker: &mut Worker, kind: Kind, lease: &Lease, lock: &Lock) {
    let element = worker.shared.unique();
    let op = worker.invoke("add", None, json!(element));
    let result = match kind {
        Kind::Fenced => add_fenced(worker, lease, lock, element).await,
        Kind::Unfenced => add_unfenced(worker, lease, element).await,
    };
    worker.complete(op, result);
}

async fn add_fenced(worker: &mut Worker, lease: &Lease, lock: &Lock, element: u64) -> OpResult {
    think(worker, lease).await;
    let put = guarded::put(&format!("{PREFIX}{element:08}"), element.to_string());
    let fence = vec![guarded::created(&lock.key, lock.revision)];
    let revision = guarded::write(&mut worker.client, fence, vec![put]).await?;
    Ok((json!({ "lock": lock.revision, "revision": revision }), revision))
}

async fn add_unfenced(worker: &mut Worker, lease: &Lease, element: u64) -> OpResult {
    let read = worker.client.call(guarded::get(LIST)).await;
    let response: RangeResponse = read.map_err(CallError::into_definite)?;
    let mut elements = list(&response);
    elements.push(element);
    think(worker, lease).await;
    let put = guarded::put(LIST, json!(elements).to_string());
    let response: PutResponse = worker.client.call(put).await?;
    Ok((json!(null), guarded::revision(response.header.as_ref())))
}

/// Simulates the delay between acquiring the lock and using it.
async fn think(worker: &mut Worker, lease: &Lease) {
    if worker.rng.random_bool(EXPIRE_PROB) {
        return lease.wait_expired(worker).await;
    }
    sleep(Duration::from_millis(worker.rng.random_range(THINK_MS))).await;
    if worker.rng.random_bool(RENEW_PROB) {
        lease.renew(&mut worker.client).await;
    }
}

async fn release(worker: &mut Worker, lock: &Lock) {
    let op = worker.invoke("release", None, json!(null));
    let request = UnlockRequest { key: Bytes::from(lock.key.clone()) };
    let result = worker.client.call::<UnlockResponse>(request).await;
    let revision = |response: UnlockResponse| guarded::revision(response.header.as_ref());
    worker.complete(op, result.map(|response| (json!(null), revision(response))));
}

/// Decodes the element list from a read of its key.
fn list(response: &RangeResponse) -> Vec<u64> {
    let kv = response.kvs.first();
    kv.and_then(|kv| serde_json::from_slice(&kv.value).ok()).unwrap_or_default()
}

fn parse(value: &[u8]) -> u64 {
    guarded::text(value).parse().unwrap_or(u64::MAX)
}
