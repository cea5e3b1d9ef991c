//! Register workload, modelled on Jepsen's etcd test.

use orrery_proto::etcdserverpb::{PutResponse, RangeResponse};
use rand::RngExt;
use serde_json::json;

use super::{Worker, guarded};

/// Number of active registers.
const REGISTERS: u64 = 3;

/// Operations per register before it is retired. Longer histories are slow to check.
const OPS_PER_KEY: u64 = 120;

/// Number of distinct values. Small, so that CAS often succeeds.
const VALUES: u32 = 5;

pub(super) async fn step(worker: &mut Worker) {
    let epoch = worker.shared.unique() / (REGISTERS * OPS_PER_KEY);
    let number = epoch * REGISTERS + worker.rng.random_range(0..REGISTERS);
    let key = format!("register/{number}");
    // Half of the clients only read, because writers block while there is no leader.
    match worker.rng.random_range(0..2) {
        _ if worker.index.is_multiple_of(2) => read(worker, &key).await,
        0 => write(worker, &key).await,
        _ => cas(worker, &key).await,
    }
}

async fn read(worker: &mut Worker, key: &str) {
    let op = worker.invoke("read", Some(key), json!(null));
    let result = worker.client.call::<RangeResponse>(guarded::get(key)).await;
    let result = result.map(|response| {
        let kv = response.kvs.first();
        let value = kv.and_then(|kv| guarded::text(&kv.value).parse::<u32>().ok());
        let (version, mod_rev) = kv.map_or((0, 0), |kv| (kv.version, kv.mod_revision));
        let result = json!({ "value": value, "version": version, "mod": mod_rev });
        (result, guarded::revision(response.header.as_ref()))
    });
    worker.complete(op, result);
}

async fn write(worker: &mut Worker, key: &str) {
    let value = worker.rng.random_range(0..VALUES);
    let op = worker.invoke("write", Some(key), json!(value));
    let result = worker.client.call::<PutResponse>(guarded::put(key, value.to_string())).await;
    let revision = |response: PutResponse| guarded::revision(response.header.as_ref());
    worker.complete(op, result.map(|response| (json!(null), revision(response))));
}

async fn cas(worker: &mut Worker, key: &str) {
    let (old, new) = (worker.rng.random_range(0..VALUES), worker.rng.random_range(0..VALUES));
    let op = worker.invoke("cas", Some(key), json!([old, new]));
    let compare = guarded::has_value(key, old.to_string());
    let put = guarded::put(key, new.to_string());
    let result = guarded::write(&mut worker.client, vec![compare], vec![put]).await;
    worker.complete(op, result.map(|revision| (json!(null), revision)));
}
