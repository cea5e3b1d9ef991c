//! Set workload: each element is a key that is written once.

use orrery_proto::etcdserverpb::{PutResponse, RangeResponse};
use rand::RngExt;
use serde_json::json;

use super::{Worker, guarded};
use crate::client::CallError;

const PREFIX: &str = "set/";

pub(super) async fn step(worker: &mut Worker) {
    if worker.rng.random_range(0..10) > 0 {
        add(worker).await;
    } else {
        // The failure is already recorded as an op.
        let _ = read(worker, "read").await;
    }
}

pub(super) async fn final_read(worker: &mut Worker) -> Result<(), CallError> {
    read(worker, "final-read").await
}

async fn add(worker: &mut Worker) {
    let element = worker.shared.unique();
    let op = worker.invoke("add", None, json!(element));
    let put = guarded::put(&format!("{PREFIX}{element:08}"), element.to_string());
    let result = worker.client.call::<PutResponse>(put).await;
    let revision = |response: PutResponse| guarded::revision(response.header.as_ref());
    worker.complete(op, result.map(|response| (json!(null), revision(response))));
}

async fn read(worker: &mut Worker, f: &'static str) -> Result<(), CallError> {
    let op = worker.invoke(f, None, json!(null));
    let result = worker.client.call::<RangeResponse>(guarded::prefix(PREFIX)).await;
    let result = result.map(|response| {
        let values = response.kvs.iter().map(|kv| guarded::text(&kv.value).parse::<u64>().ok());
        (json!(values.collect::<Vec<_>>()), guarded::revision(response.header.as_ref()))
    });
    let outcome = result.as_ref().map(drop).map_err(Clone::clone);
    worker.complete(op, result);
    outcome
}
