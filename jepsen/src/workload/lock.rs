//! Lock workload: clients add elements while holding a lock. Some continue past their lease's
//! expiry, so that two clients act as the holder at once.

use std::time::Duration;

use base::proto::{
    etcdserverpb::{PutResponse, RangeResponse},
    v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse},
};
use bytes::Bytes;
use rand::Rng;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{Worker, guarded, leased::Lease};
use crate::{client::Failed, history::Failure};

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
const OUTLIVING: f64 = 0.02;

/// Probability of renewing the lease before an add.
const KEPT: f64 = 0.2;

/// Think time before an add.
const THOUGHT: std::ops::Range<u64> = 1..20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// An add applies only if the lock key still exists.
    Fenced,
    /// An add is an unconditional read-modify-write, even if the lock was lost.
    Unfenced,
}

/// An acquired lock.
struct Held {
    key: String,
    /// Create revision of the key.
    revision: i64,
}

pub(super) async fn step(worker: &mut Worker, kind: Kind) {
    // The failure is already recorded as a call.
    let Ok(lease) = Lease::grant(&mut worker.client, TTL).await else { return };
    if let Some(held) = acquire(worker, &lease).await {
        for _ in 0..worker.random.random_range(1..=ADDS_MAX) {
            add(worker, kind, &lease, &held).await;
        }
        release(worker, &held).await;
    }
    lease.revoke(&mut worker.client).await;
}

pub(super) async fn end(worker: &mut Worker, kind: Kind) -> Result<(), Failed> {
    let begun = worker.begin("final-read", None, json!(null));
    let request = match kind {
        Kind::Fenced => guarded::prefix(PREFIX),
        Kind::Unfenced => guarded::get(LIST),
    };
    let answered = worker.client.call::<RangeResponse>(request).await;
    let ended = answered.map(|response| {
        let elements = match kind {
            Kind::Fenced => response.kvs.iter().map(|kv| number(&kv.value)).collect(),
            Kind::Unfenced => list(&response),
        };
        (json!(elements), guarded::revision(response.header.as_ref()))
    });
    let outcome = ended.as_ref().map(drop).map_err(Clone::clone);
    worker.end(begun, ended);
    outcome
}

async fn acquire(worker: &mut Worker, lease: &Lease) -> Option<Held> {
    let begun = worker.begin("acquire", None, json!(null));
    let acquired = wait(worker, lease).await;
    let ended = acquired.as_ref().map_err(Clone::clone);
    worker.end(
        begun,
        ended.map(|(held, now)| (json!({ "key": held.key, "revision": held.revision }), *now)),
    );
    acquired.ok().map(|(held, _)| held)
}

/// Acquires the lock, then reads its key for the create revision, which the lock response lacks.
/// Also returns the read's revision.
async fn wait(worker: &mut Worker, lease: &Lease) -> Result<(Held, i64), Failed> {
    let request = LockRequest { name: NAME.into(), lease: lease.id };
    let locked: LockResponse = lease.wait(&mut worker.client, request).await?;
    let key = guarded::text(&locked.key);
    let response: RangeResponse = worker.client.call(guarded::get(&key)).await?;
    match response.kvs.first() {
        Some(kv) => Ok((
            Held { key, revision: kv.create_revision },
            guarded::revision(response.header.as_ref()),
        )),
        None => Err(Failed::Surely(Failure {
            code: "NotFound".to_owned(),
            message: "lock already lost".to_owned(),
        })),
    }
}

async fn add(worker: &mut Worker, kind: Kind, lease: &Lease, held: &Held) {
    let element = worker.shared.unique();
    let begun = worker.begin("add", None, json!(element));
    let ended = match kind {
        Kind::Fenced => add_fenced(worker, lease, held, element).await,
        Kind::Unfenced => add_unfenced(worker, lease, element).await,
    };
    worker.end(begun, ended);
}

async fn add_fenced(
    worker: &mut Worker,
    lease: &Lease,
    held: &Held,
    element: u64,
) -> Result<(Value, i64), Failed> {
    think(worker, lease).await;
    let put = guarded::put(&format!("{PREFIX}{element:08}"), element.to_string());
    let fence = vec![guarded::created(&held.key, held.revision)];
    let revision = guarded::write(&mut worker.client, fence, vec![put]).await?;
    Ok((json!({ "lock": held.revision, "revision": revision }), revision))
}

async fn add_unfenced(
    worker: &mut Worker,
    lease: &Lease,
    element: u64,
) -> Result<(Value, i64), Failed> {
    let response: RangeResponse = worker
        .client
        .call(guarded::get(LIST))
        .await
        .map_err(|failed| Failed::Surely(failed.failure().clone()))?;
    let mut elements = list(&response);
    elements.push(element);
    think(worker, lease).await;
    let put = guarded::put(LIST, json!(elements).to_string());
    let response: PutResponse = worker.client.call(put).await?;
    Ok((json!(null), guarded::revision(response.header.as_ref())))
}

/// Simulates the delay between acquiring the lock and using it.
async fn think(worker: &mut Worker, lease: &Lease) {
    if worker.random.random_bool(OUTLIVING) {
        return lease.outlive(worker).await;
    }
    sleep(Duration::from_millis(worker.random.random_range(THOUGHT))).await;
    if worker.random.random_bool(KEPT) {
        lease.keep(&mut worker.client).await;
    }
}

async fn release(worker: &mut Worker, held: &Held) {
    let begun = worker.begin("release", None, json!(null));
    let request = UnlockRequest { key: Bytes::from(held.key.clone()) };
    let unlocked = worker.client.call::<UnlockResponse>(request).await;
    let revision = |response: UnlockResponse| guarded::revision(response.header.as_ref());
    worker.end(begun, unlocked.map(|response| (json!(null), revision(response))));
}

/// Decodes the element list from a read of its key.
fn list(response: &RangeResponse) -> Vec<u64> {
    let kv = response.kvs.first();
    kv.and_then(|kv| serde_json::from_slice(&kv.value).ok()).unwrap_or_default()
}

fn number(value: &[u8]) -> u64 {
    guarded::text(value).parse().unwrap_or(u64::MAX)
}
