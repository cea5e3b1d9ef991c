//! Counter workload: adds implemented as a read followed by compare-and-swap.

use orrery_proto::etcdserverpb::RangeResponse;
use rand::RngExt;
use serde_json::json;

use super::{Worker, guarded};
use crate::client::CallError;

const KEY: &str = "counter";

/// Maximum number of CAS attempts. After that, the add fails definitely.
const ATTEMPTS: usize = 5;

pub(super) async fn setup(worker: &mut Worker) -> Result<(), CallError> {
    let put = guarded::put(KEY, "0".to_owned());
    guarded::write(&mut worker.client, Vec::new(), vec![put]).await.map(drop)
}

pub(super) async fn step(worker: &mut Worker) {
    if worker.rng.random_range(0..4) == 0 {
        let _ = read(worker, "read").await;
        return;
    }
    let amount = worker.rng.random_range(-2i64..=5);
    let op = worker.invoke("add", None, json!(amount));
    let result = add(worker, amount).await;
    worker.complete(op, result.map(|revision| (json!(null), revision)));
}

pub(super) async fn final_read(worker: &mut Worker) -> Result<(), CallError> {
    read(worker, "final-read").await
}

async fn add(worker: &mut Worker, amount: i64) -> Result<i64, CallError> {
    for _ in 0..ATTEMPTS {
        let read = worker.client.call(guarded::get(KEY)).await;
        let response: RangeResponse = read.map_err(CallError::into_definite)?;
        let (value, mod_rev) = parse(&response);
        let put = guarded::put(KEY, (value + amount).to_string());
        let compare = vec![guarded::unchanged(KEY, mod_rev)];
        match guarded::write(&mut worker.client, compare, vec![put]).await {
            Err(err) if err == guarded::compare_failed() => continue,
            result => return result,
        }
    }
    Err(guarded::compare_failed())
}

async fn read(worker: &mut Worker, f: &'static str) -> Result<(), CallError> {
    let op = worker.invoke(f, None, json!(null));
    let result = worker.client.call::<RangeResponse>(guarded::get(KEY)).await;
    let result = result
        .map(|response| (json!(parse(&response).0), guarded::revision(response.header.as_ref())));
    let outcome = result.as_ref().map(drop).map_err(Clone::clone);
    worker.complete(op, result);
    outcome
}

/// Returns the value and its mod revision, or zeros if the key is missing.
fn parse(response: &RangeResponse) -> (i64, i64) {
    let kv = response.kvs.first();
    let value = kv.and_then(|kv| guarded::text(&kv.value).parse().ok()).unwrap_or(0);
    (value, kv.map_or(0, |kv| kv.mod_revision))
}
