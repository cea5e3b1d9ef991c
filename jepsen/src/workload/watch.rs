//! Watch workload: key and range watches on any member, starting at past, current or future
//! revisions, with random filters, `prev_kv` and progress notifications.

use std::time::Duration;

use orrery_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutResponse, WatchCreateRequest,
    watch_create_request::FilterType,
};
use rand::{RngExt, seq::IndexedRandom};
use serde_json::json;

use super::{Worker, guarded};
use crate::{client::CallError, observer};

const PREFIX: &str = "watch/";
const KEYS: u32 = 6;

/// Number of clients that watch. The rest write.
const WATCHERS: usize = 4;

/// Maximum distance of a start revision from the latest revision.
const START_WINDOW: i64 = 100;

pub(super) async fn step(worker: &mut Worker) {
    if worker.index < WATCHERS {
        watch(worker).await;
    } else {
        write(worker).await;
    }
}

async fn watch(worker: &mut Worker) {
    let request = random_request(worker);
    let duration = Duration::from_millis(worker.rng.random_range(300..3_000));
    let name = format!("watcher-{}", worker.index);
    let recorder = worker.client.recorder().clone();
    observer::session(&recorder, name, worker.client.member(), request, duration).await;
}

fn random_request(worker: &mut Worker) -> WatchCreateRequest {
    let rng = &mut worker.rng;
    let range = match rng.random_bool(0.6) {
        true => guarded::prefix(PREFIX),
        false => guarded::get(&format!("{PREFIX}{}", rng.random_range(0..KEYS))),
    };
    let newest = worker.shared.newest();
    let window = newest - START_WINDOW..=newest + START_WINDOW / 4;
    let start_revision = match rng.random_bool(0.3) {
        true => 0,
        false => rng.random_range(window).max(1),
    };
    let filters =
        [vec![], vec![], vec![FilterType::Noput.into()], vec![FilterType::Nodelete.into()]];
    WatchCreateRequest {
        key: range.key,
        range_end: range.range_end,
        start_revision,
        progress_notify: rng.random_bool(0.5),
        filters: filters.choose(rng).cloned().unwrap_or_default(),
        prev_kv: rng.random_bool(0.5),
        fragment: rng.random_bool(0.3),
        ..Default::default()
    }
}

async fn write(worker: &mut Worker) {
    let key = format!("{PREFIX}{}", worker.rng.random_range(0..KEYS));
    let f = match worker.rng.random_range(0..10) {
        0..6 => "put",
        6..8 => "delete",
        _ => "txn",
    };
    let op = worker.invoke(f, Some(&key), json!(null));
    let result = match f {
        "put" => put(worker, &key).await,
        "delete" => delete(worker, &key).await,
        _ => multi_put(worker).await,
    };
    worker.complete(op, result.map(|revision| (json!(null), revision)));
}

async fn put(worker: &mut Worker, key: &str) -> Result<i64, CallError> {
    let value = worker.shared.unique().to_string();
    let response: PutResponse = worker.client.call(guarded::put(key, value)).await?;
    Ok(guarded::revision(response.header.as_ref()))
}

async fn delete(worker: &mut Worker, key: &str) -> Result<i64, CallError> {
    let request = DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() };
    let response: DeleteRangeResponse = worker.client.call(request).await?;
    Ok(guarded::revision(response.header.as_ref()))
}

/// Writes several keys in one revision, whose events must be delivered atomically.
async fn multi_put(worker: &mut Worker) -> Result<i64, CallError> {
    let first = worker.rng.random_range(0..KEYS);
    let puts = (0..3).map(|i| {
        let key = format!("{PREFIX}{}", (first + i) % KEYS);
        guarded::put(&key, worker.shared.unique().to_string())
    });
    let puts = puts.collect();
    guarded::write(&mut worker.client, Vec::new(), puts).await
}
