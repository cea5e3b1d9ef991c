//! Lease workload: grants a lease, renews it for a while under faults, then lets it expire. Each
//! lease has one key, which clients never delete.

use std::time::Duration;

use orrery_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
    PutRequest, PutResponse,
};
use rand::RngExt;
use serde_json::json;
use tokio::time::sleep;

use super::{Worker, guarded};

/// Lease TTLs in seconds.
const TTLS: std::ops::RangeInclusive<i64> = 2..=5;

/// Maximum number of renewals per lease.
const RENEWALS_MAX: u32 = 6;

/// Each lease's key is this prefix followed by the lease ID.
const PREFIX: &str = "lease/";

pub(super) async fn step(worker: &mut Worker) {
    let ttl = worker.rng.random_range(TTLS);
    let op = worker.invoke("grant", None, json!(ttl));
    let result = worker.client.call::<LeaseGrantResponse>(LeaseGrantRequest { ttl, id: 0 }).await;
    let result = result.map(|response| {
        let revision = guarded::revision(response.header.as_ref());
        (response, revision)
    });
    let lease = result.as_ref().ok().map(|(response, _)| (response.id, response.ttl));
    worker.complete(op, result.map(|(response, revision)| (json!(response.id), revision)));
    let Some((id, ttl)) = lease else { return };

    let key = format!("{PREFIX}{id}");
    let op = worker.invoke("put", Some(&key), json!(id));
    let request = PutRequest { lease: id, ..guarded::put(&key, id.to_string()) };
    let put = worker.client.call::<PutResponse>(request).await;
    let put = put.map(|response| guarded::revision(response.header.as_ref()));
    let is_put = put.is_ok();
    worker.complete(op, put.map(|revision| (json!(null), revision)));
    if !is_put {
        return;
    }
    for _ in 0..worker.rng.random_range(0..=RENEWALS_MAX) {
        let third = Duration::from_millis(u64::try_from(ttl).unwrap_or(1) * 1_000 / 3);
        sleep(third.mul_f64(worker.rng.random_range(0.3..1.2))).await;
        keep_alive(worker, id).await;
        if worker.rng.random_bool(0.3) {
            let request = LeaseTimeToLiveRequest { id, keys: true };
            // The response is recorded as a call.
            let _ = worker.client.call::<LeaseTimeToLiveResponse>(request).await;
        }
    }
}

async fn keep_alive(worker: &mut Worker, id: i64) {
    let op = worker.invoke("keep-alive", None, json!(id));
    let result = worker.client.keep_alive(id).await;
    let result = result.map(|resp| (json!(resp.ttl), guarded::revision(resp.header.as_ref())));
    worker.complete(op, result);
}
