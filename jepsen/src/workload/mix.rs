//! Mixed workload of all KV operations, weighted like etcd's robustness tests. Verified by the
//! replay checker.

use orrery_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse,
    LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest, LeaseRevokeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
    range_request::{SortOrder, SortTarget},
    request_op::Request,
};
use rand::RngExt;
use serde_json::json;

use super::{Worker, guarded};
use crate::client::CallError;

const PREFIX: &str = "mix/";
const KEYS: u32 = 10;

/// Fraction of calls that go to a second set of `KEYS` cold keys. These stay unchanged for longer
/// than the retained history, so reads exercise compacted keys.
const COLD_FRACTION: f64 = 0.1;

/// Lease TTLs in seconds, short enough to expire within a run.
const TTLS: std::ops::RangeInclusive<i64> = 2..=6;

/// Number of revisions retained by a compaction.
const REVISIONS_KEPT: i64 = 100;

pub(super) async fn step(worker: &mut Worker) {
    let (f, has_key) = match worker.rng.random_range(0..100) {
        0..28 => ("put", true),
        28..40 => ("get", true),
        40..50 => ("list", false),
        50..60 => ("stale-get", true),
        60..66 => ("old-list", false),
        66..73 => ("delete", true),
        73..74 => ("delete-range", false),
        74..84 => ("txn", false),
        84..90 => ("cas", true),
        90..93 => ("grant", false),
        93..97 => ("put-leased", true),
        97..98 => ("revoke", false),
        _ => ("compact", false),
    };
    let first = if worker.rng.random_bool(COLD_FRACTION) { KEYS } else { 0 };
    let key = format!("{PREFIX}{}", first + worker.rng.random_range(0..KEYS));
    let op = worker.invoke(f, has_key.then_some(key.as_str()), json!(null));
    let result = send(worker, f, &key).await;
    worker.complete(op, result.map(|revision| (json!(null), revision)));
}

async fn send(worker: &mut Worker, f: &str, key: &str) -> Result<i64, CallError> {
    match f {
        "put" => write(worker, key, 0).await,
        "get" => range(worker, guarded::get(key)).await,
        "list" => {
            let request = random_list(worker);
            range(worker, request).await
        }
        "stale-get" => {
            range(worker, RangeRequest { serializable: true, ..guarded::get(key) }).await
        }
        "old-list" => {
            let newest = worker.shared.newest().max(2);
            let revision = worker.rng.random_range((newest - REVISIONS_KEPT).max(1)..=newest);
            let serializable = worker.rng.random_bool(0.5);
            range(worker, RangeRequest { revision, serializable, ..guarded::prefix(PREFIX) }).await
        }
        "delete" => {
            let request = DeleteRangeRequest {
                key: key.to_owned().into(),
                prev_kv: worker.rng.random_bool(0.5),
                ..Default::default()
            };
            let response: DeleteRangeResponse = worker.client.call(request).await?;
            Ok(guarded::revision(response.header.as_ref()))
        }
        "delete-range" => {
            // Up to 6 keys, enough for a test build to delete them in bulk. Spares the cold keys.
            let [key, range_end] = [2, 8].map(|number| format!("{PREFIX}{number}").into());
            let request = DeleteRangeRequest { key, range_end, prev_kv: worker.rng.random() };
            let response: DeleteRangeResponse = worker.client.call(request).await?;
            Ok(guarded::revision(response.header.as_ref()))
        }
        "txn" => txn(worker).await,
        "cas" => cas(worker, key).await,
        "grant" => grant(worker).await,
        "put-leased" => {
            let lease = worker.shared.leases().last().copied().unwrap_or(0);
            write(worker, key, lease).await
        }
        "revoke" => revoke(worker).await,
        _ => compact(worker).await,
    }
}

async fn range(worker: &mut Worker, request: RangeRequest) -> Result<i64, CallError> {
    let response: RangeResponse = worker.client.call(request).await?;
    Ok(guarded::revision(response.header.as_ref()))
}

fn random_list(worker: &mut Worker) -> RangeRequest {
    let rng = &mut worker.rng;
    let limit = if rng.random_bool(0.5) { rng.random_range(1..KEYS.into()) } else { 0 };
    let mut request = RangeRequest { limit, ..guarded::prefix(PREFIX) };
    match rng.random_range(0..5) {
        0 => request.keys_only = true,
        1 => request.count_only = true,
        2 => {
            request.set_sort_target(SortTarget::Mod);
            request.set_sort_order(SortOrder::Descend);
        }
        3 => request.min_mod_revision = worker.shared.newest() - REVISIONS_KEPT / 2,
        _ => {}
    }
    request
}

/// Puts a unique value, so that each event can be attributed to one put.
async fn write(worker: &mut Worker, key: &str, lease: i64) -> Result<i64, CallError> {
    let value = worker.shared.unique().to_string();
    let prev_kv = worker.rng.random_bool(0.3);
    let request = PutRequest { lease, prev_kv, ..guarded::put(key, value) };
    let response: PutResponse = worker.client.call(request).await?;
    Ok(guarded::revision(response.header.as_ref()))
}

/// Runs a txn of puts, reads and deletes on several keys.
async fn txn(worker: &mut Worker) -> Result<i64, CallError> {
    let first = worker.rng.random_range(0..KEYS);
    let operations = (0..worker.rng.random_range(2..=4)).map(|i| {
        let key = format!("{PREFIX}{}", (first + i) % KEYS);
        guarded::operation(match worker.rng.random_range(0..4) {
            0 => Request::RequestRange(guarded::get(&key)),
            1 => Request::RequestDeleteRange(DeleteRangeRequest {
                key: key.into(),
                prev_kv: true,
                ..Default::default()
            }),
            _ => Request::RequestPut(guarded::put(&key, worker.shared.unique().to_string())),
        })
    });
    let request = TxnRequest { success: operations.collect(), ..Default::default() };
    let response: TxnResponse = worker.client.call(request).await?;
    Ok(guarded::revision(response.header.as_ref()))
}

async fn cas(worker: &mut Worker, key: &str) -> Result<i64, CallError> {
    let read = worker.client.call(guarded::get(key)).await;
    let response: RangeResponse = read.map_err(CallError::into_definite)?;
    let mod_rev = response.kvs.first().map_or(0, |kv| kv.mod_revision);
    let put = guarded::put(key, worker.shared.unique().to_string());
    guarded::write(&mut worker.client, vec![guarded::unchanged(key, mod_rev)], vec![put]).await
}

async fn grant(worker: &mut Worker) -> Result<i64, CallError> {
    let ttl = worker.rng.random_range(TTLS);
    let id = i64::try_from(worker.shared.unique()).unwrap_or(i64::MAX) + 1;
    let request = LeaseGrantRequest { ttl, id };
    let response: LeaseGrantResponse = worker.client.call(request).await?;
    worker.shared.leases().push(response.id);
    Ok(guarded::revision(response.header.as_ref()))
}

async fn revoke(worker: &mut Worker) -> Result<i64, CallError> {
    let Some(id) = worker.shared.leases().pop() else { return Ok(0) };
    let response: LeaseRevokeResponse = worker.client.call(LeaseRevokeRequest { id }).await?;
    Ok(guarded::revision(response.header.as_ref()))
}

/// Compacts, staying behind the reference watcher so that the event log is complete.
async fn compact(worker: &mut Worker) -> Result<i64, CallError> {
    let revision = worker.shared.recorded() - REVISIONS_KEPT;
    if revision < 1 {
        return Ok(0);
    }
    let physical = worker.rng.random_bool(0.3);
    let request = CompactionRequest { revision, physical };
    let response: CompactionResponse = worker.client.call(request).await?;
    Ok(guarded::revision(response.header.as_ref()))
}
