//! Session workload: clients write their own keys, read their own and others' keys, and
//! occasionally switch members.
//!
//! Each key is written sequentially by one process, with increasing values. After an indeterminate
//! write the client becomes a new process with new keys, so a late write never overwrites a higher
//! value.

use orrery_proto::etcdserverpb::{PutResponse, RangeResponse};
use rand::RngExt;
use serde_json::json;

use super::{Worker, guarded};
use crate::history::Process;

/// Keys per process.
const KEYS: u32 = 2;

/// Probability of switching members before an operation.
const SWITCH_PROB: f64 = 0.1;

/// Maximum distance to the process IDs whose keys a process reads.
const NEIGHBOURS: u64 = 12;

pub(super) async fn step(worker: &mut Worker) {
    if worker.rng.random_bool(SWITCH_PROB) {
        let member = worker.rng.random_range(0..worker.members);
        worker.client.move_to(member);
    }
    let own = worker.client.process();
    match worker.rng.random_range(0..10) {
        0..4 => write(worker, own).await,
        4..8 => read(worker, own).await,
        _ => {
            let nearby = own.saturating_sub(NEIGHBOURS)..=own + NEIGHBOURS;
            let other = worker.rng.random_range(nearby);
            read(worker, other).await;
        }
    }
}

async fn write(worker: &mut Worker, owner: Process) {
    let (key, value) = (random_key(worker, owner), worker.shared.unique());
    let op = worker.invoke("write", Some(&key), json!(value));
    let result = worker.client.call::<PutResponse>(guarded::put(&key, value.to_string())).await;
    let revision = |response: PutResponse| guarded::revision(response.header.as_ref());
    worker.complete(op, result.map(|response| (json!(null), revision(response))));
}

async fn read(worker: &mut Worker, owner: Process) {
    let key = random_key(worker, owner);
    let op = worker.invoke("read", Some(&key), json!(null));
    let result = worker.client.call::<RangeResponse>(guarded::get(&key)).await;
    let result = result.map(|response| {
        let kv = response.kvs.first();
        let value = kv.and_then(|kv| guarded::text(&kv.value).parse::<u64>().ok());
        (json!(value), guarded::revision(response.header.as_ref()))
    });
    worker.complete(op, result);
}

fn random_key(worker: &mut Worker, owner: Process) -> String {
    format!("session/{owner}/{}", worker.rng.random_range(0..KEYS))
}
