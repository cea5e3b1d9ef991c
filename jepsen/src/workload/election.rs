//! Election workload: candidates lead for a while, some past their lease's expiry, while observers
//! query the leader.

use std::time::Duration;

use bytes::Bytes;
use orrery_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use rand::RngExt;
use serde_json::json;
use tokio::time::sleep;

use super::{Worker, guarded, leased::Lease};
use crate::client::{CallError, NO_LEADER};

const NAME: &str = "election";

/// Lease TTL in seconds.
const TTL: i64 = 3;

/// Number of clients that only observe.
const OBSERVERS: usize = 4;

const PROCLAMATIONS_MAX: u32 = 6;

/// Think time between proclamations.
const THINK_MS: std::ops::Range<u64> = 5..50;

/// Probability that a leader sleeps past its lease's expiry before proclaiming.
const EXPIRE_PROB: f64 = 0.02;

/// Probability of renewing the lease before proclaiming.
const RENEW_PROB: f64 = 0.3;

/// Probability that a leader resigns, rather than leaving its key until the lease is gone.
const RESIGN_PROB: f64 = 0.8;

/// Probability that an observer switches members.
const SWITCH_PROB: f64 = 0.05;

pub(super) async fn step(worker: &mut Worker) {
    if worker.index < OBSERVERS {
        return observe(worker).await;
    }
    // The failure is already recorded as a call.
    let Ok(lease) = Lease::grant(&mut worker.client, TTL).await else { return };
    if let Some(leader) = campaign(worker, &lease).await {
        lead(worker, &lease, &leader).await;
        if worker.rng.random_bool(RESIGN_PROB) {
            resign(worker, leader).await;
        }
    }
    lease.revoke(&mut worker.client).await;
}

async fn observe(worker: &mut Worker) {
    if worker.rng.random_bool(SWITCH_PROB) {
        let member = worker.rng.random_range(0..worker.members);
        worker.client.move_to(member);
    }
    let op = worker.invoke("leader", None, json!(null));
    let request = LeaderRequest { name: NAME.into() };
    let result = match worker.client.call::<LeaderResponse>(request).await {
        Ok(response) => {
            let leader = response.kv.map(|kv| {
                let value = guarded::text(&kv.value);
                json!({ "revision": kv.create_revision, "value": value })
            });
            Ok((json!(leader), guarded::revision(response.header.as_ref())))
        }
        Err(err) if err.failure().message == NO_LEADER => Ok((json!(null), 0)),
        Err(err) => Err(err),
    };
    worker.complete(op, result);
}

async fn campaign(worker: &mut Worker, lease: &Lease) -> Option<LeaderKey> {
    let text = unique_value(worker);
    let op = worker.invoke("campaign", None, json!(text));
    let value = Bytes::from(text);
    let request = CampaignRequest { name: NAME.into(), lease: lease.id, value };
    let result = lease.wait::<CampaignResponse>(&mut worker.client, request).await;
    let leader = result.as_ref().ok().and_then(|response| response.leader.clone());
    let result = result.map(|response| {
        let leader = response.leader.unwrap_or_default();
        let key = guarded::text(&leader.key);
        let result = json!({ "key": key, "revision": leader.rev, "lease": leader.lease });
        (result, guarded::revision(response.header.as_ref()))
    });
    worker.complete(op, result);
    leader
}

/// Proclaims a random number of times, stopping at the first error.
async fn lead(worker: &mut Worker, lease: &Lease, leader: &LeaderKey) {
    for _ in 0..worker.rng.random_range(1..=PROCLAMATIONS_MAX) {
        if worker.rng.random_bool(EXPIRE_PROB) {
            lease.wait_expired(worker).await;
        } else {
            sleep(Duration::from_millis(worker.rng.random_range(THINK_MS))).await;
            if worker.rng.random_bool(RENEW_PROB) {
                lease.renew(&mut worker.client).await;
            }
        }
        if proclaim(worker, leader).await.is_err() {
            return;
        }
    }
}

async fn proclaim(worker: &mut Worker, leader: &LeaderKey) -> Result<(), CallError> {
    let text = unique_value(worker);
    let op = worker.invoke("proclaim", None, json!(text));
    let request = ProclaimRequest { leader: Some(leader.clone()), value: Bytes::from(text) };
    let result = worker.client.call::<ProclaimResponse>(request).await;
    let outcome = result.as_ref().map(drop).map_err(Clone::clone);
    let revision = |response: ProclaimResponse| guarded::revision(response.header.as_ref());
    worker.complete(op, result.map(|response| (json!(null), revision(response))));
    outcome
}

async fn resign(worker: &mut Worker, leader: LeaderKey) {
    let op = worker.invoke("resign", None, json!(null));
    let request = ResignRequest { leader: Some(leader) };
    let result = worker.client.call::<ResignResponse>(request).await;
    let revision = |response: ResignResponse| guarded::revision(response.header.as_ref());
    worker.complete(op, result.map(|response| (json!(null), revision(response))));
}

/// Returns a value that is unique within the run.
fn unique_value(worker: &Worker) -> String {
    format!("words {}", worker.shared.unique())
}
