//! Serializable read workload: writes increasing values, with each client pinned to one member.

use orrery_proto::etcdserverpb::{PutResponse, RangeRequest, RangeResponse};
use rand::RngExt;
use serde_json::json;

use super::{Worker, guarded};

const PREFIX: &str = "serializable/";
const KEYS: u32 = 4;

/// Every n-th client only reads. With 3 members, each has both readers and writers.
const READER_EVERY: usize = 2;

pub(super) async fn step(worker: &mut Worker) {
    let key = format!("{PREFIX}{}", worker.rng.random_range(0..KEYS));
    match worker.index.is_multiple_of(READER_EVERY) {
        true => read(worker, &key).await,
        false => write(worker, &key).await,
    }
}

async fn write(worker: &mut Worker, key: &str) {
    let value = worker.shared.unique();
    let op = worker.invoke("write", Some(key), json!(value));
    let result = worker.client.call::<PutResponse>(guarded::put(key, value.to_string())).await;
    let revision = |response: PutResponse| guarded::revision(response.header.as_ref());
    worker.complete(op, result.map(|response| (json!(null), revision(response))));
}

async fn read(worker: &mut Worker, key: &str) {
    let op = worker.invoke("read", Some(key), json!(null));
    let request = RangeRequest { serializable: true, ..guarded::get(key) };
    let result = worker.client.call::<RangeResponse>(request).await;
    let result = result.map(|response| {
        let kv = response.kvs.first();
        let value = kv.and_then(|kv| guarded::text(&kv.value).parse::<u64>().ok());
        let (mod_rev, revision) =
            (kv.map_or(0, |kv| kv.mod_revision), guarded::revision(response.header.as_ref()));
        (json!({ "value": value, "mod": mod_rev, "revision": revision }), revision)
    });
    worker.complete(op, result);
}
