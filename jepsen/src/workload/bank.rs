//! Bank workload: atomic transfers between accounts, which conserve the total.

use orrery_proto::etcdserverpb::{RangeRequest, RangeResponse};
use rand::RngExt;
use serde_json::{Value, json};

use super::{Worker, guarded};
use crate::client::CallError;

const PREFIX: &str = "account/";
const ACCOUNTS: u32 = 6;
const BALANCE: i64 = 20;
const TRANSFER_MAX: i64 = 5;

/// Maximum age of a historical read, in revisions.
const REVISIONS_BACK: i64 = 200;

pub(super) async fn setup(worker: &mut Worker) -> Result<(), CallError> {
    let op = worker.invoke("init", None, json!(null));
    let puts = (0..ACCOUNTS).map(|i| guarded::put(&account(i), BALANCE.to_string())).collect();
    let result = guarded::write(&mut worker.client, Vec::new(), puts).await;
    let all: serde_json::Map<String, Value> =
        (0..ACCOUNTS).map(|i| (account(i), json!(BALANCE))).collect();
    let outcome = result.as_ref().map(drop).map_err(Clone::clone);
    worker.complete(op, result.map(|revision| (Value::Object(all), revision)));
    outcome
}

pub(super) async fn step(worker: &mut Worker) {
    match worker.rng.random_range(0..10) {
        0..5 => transfer(worker).await,
        5..8 => drop(read(worker, "read", 0).await),
        _ => {
            let newest = worker.shared.newest();
            let oldest = (newest - REVISIONS_BACK).max(worker.shared.recorded().min(3)).max(3);
            if newest > oldest {
                let revision = worker.rng.random_range(oldest..=newest);
                drop(read(worker, "read-old", revision).await);
            }
        }
    }
}

pub(super) async fn final_read(worker: &mut Worker) -> Result<(), CallError> {
    read(worker, "read", 0).await
}

async fn transfer(worker: &mut Worker) {
    let from = worker.rng.random_range(0..ACCOUNTS);
    let to = (from + worker.rng.random_range(1..ACCOUNTS)) % ACCOUNTS;
    let amount = worker.rng.random_range(1..=TRANSFER_MAX);
    let value = json!({ "from": account(from), "to": account(to), "amount": amount });
    let op = worker.invoke("transfer", None, value);
    let result = try_transfer(worker, &[account(from), account(to)], amount).await;
    worker.complete(op, result.map(|revision| (json!(null), revision)));
}

async fn try_transfer(
    worker: &mut Worker,
    accounts: &[String; 2],
    amount: i64,
) -> Result<i64, CallError> {
    let read = guarded::read(&mut worker.client, accounts).await;
    let (kvs, _) = read.map_err(CallError::into_definite)?;
    let [from, to] = accounts;
    let (Some(source), Some(target)) = (kvs.get(from), kvs.get(to)) else {
        return Err(guarded::compare_failed());
    };
    let balance = |text: &[u8]| guarded::text(text).parse::<i64>().unwrap_or(0);
    let (src, dst) = (balance(&source.value) - amount, balance(&target.value) + amount);
    if src < 0 {
        return Err(guarded::compare_failed());
    }
    let compares = vec![
        guarded::unchanged(from, source.mod_revision),
        guarded::unchanged(to, target.mod_revision),
    ];
    let puts = vec![guarded::put(from, src.to_string()), guarded::put(to, dst.to_string())];
    guarded::write(&mut worker.client, compares, puts).await
}

/// Reads all accounts at `revision`, or at the latest revision if it is 0.
async fn read(worker: &mut Worker, f: &'static str, revision: i64) -> Result<(), CallError> {
    let value = if revision == 0 { json!(null) } else { json!({ "revision": revision }) };
    let op = worker.invoke(f, None, value);
    let request = RangeRequest { revision, ..guarded::prefix(PREFIX) };
    let result = worker.client.call::<RangeResponse>(request).await;
    let result = result.map(|response| {
        let accounts = response.kvs.iter().map(|kv| {
            let balance = guarded::text(&kv.value).parse::<i64>().ok();
            (guarded::text(&kv.key), json!(balance))
        });
        (Value::Object(accounts.collect()), guarded::revision(response.header.as_ref()))
    });
    let outcome = result.as_ref().map(drop).map_err(Clone::clone);
    worker.complete(op, result);
    outcome
}

fn account(i: u32) -> String {
    format!("{PREFIX}{i}")
}
