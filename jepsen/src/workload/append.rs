//! Multi-key transaction workloads: list appends or register writes, mixed with reads.

use std::collections::{BTreeMap, BTreeSet};

use rand::RngExt;
use serde_json::{Value, json};

use super::{OpResult, Worker, guarded};
use crate::client::CallError;

/// Number of active keys.
const KEYS: u64 = 3;

/// Transactions per key before it is retired, which keeps lists short.
const TXNS_PER_KEY: u64 = 60;

const OPERATIONS_MAX: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Append,
    Write,
}

impl Kind {
    fn f(self) -> &'static str {
        match self {
            Kind::Append => "append",
            Kind::Write => "w",
        }
    }
}

/// An Elle micro-operation.
struct MicroOp {
    key: String,
    /// `None` for a read.
    value: Option<u64>,
}

pub(super) async fn step(worker: &mut Worker, kind: Kind) {
    let epoch = worker.shared.unique() / (KEYS * TXNS_PER_KEY);
    let operations: Vec<MicroOp> = (0..worker.rng.random_range(1..=OPERATIONS_MAX))
        .map(|_| {
            let number = epoch * KEYS + worker.rng.random_range(0..KEYS);
            let writes = worker.rng.random_bool(0.5);
            let value = writes.then(|| worker.shared.unique());
            MicroOp { key: format!("{}/{number}", kind.f()), value }
        })
        .collect();
    let to_json = |mop: &MicroOp| match mop.value {
        Some(number) => json!([kind.f(), mop.key, number]),
        None => json!(["r", mop.key, null]),
    };
    let op = worker.invoke("txn", None, operations.iter().map(to_json).collect());
    let result = transact(worker, kind, &operations).await;
    worker.complete(op, result);
}

async fn transact(worker: &mut Worker, kind: Kind, operations: &[MicroOp]) -> OpResult {
    let keys: BTreeSet<String> = operations.iter().map(|mop| mop.key.clone()).collect();
    let keys: Vec<String> = keys.into_iter().collect();
    let read = guarded::read(&mut worker.client, &keys).await;
    let (kvs, revision) = read.map_err(CallError::into_definite)?;
    let value = |key: &String| {
        let kv = kvs.get(key)?;
        serde_json::from_str::<Value>(&guarded::text(&kv.value)).ok()
    };
    let mut state: BTreeMap<String, Option<Value>> =
        keys.iter().map(|key| (key.clone(), value(key))).collect();
    let mut written = BTreeSet::new();
    let mut results = Vec::new();
    for MicroOp { key, value } in operations {
        let current = state.entry(key.clone()).or_default();
        let Some(number) = value else {
            results.push(json!(["r", key, current]));
            continue;
        };
        written.insert(key.clone());
        results.push(json!([kind.f(), key, number]));
        match (kind, current.as_mut().and_then(Value::as_array_mut)) {
            (Kind::Append, Some(list)) => list.push(json!(number)),
            (Kind::Append, None) => *current = Some(json!([number])),
            (Kind::Write, _) => *current = Some(json!(number)),
        }
    }
    if written.is_empty() {
        return Ok((results.into(), revision));
    }
    let mod_rev = |key: &String| kvs.get(key).map_or(0, |kv| kv.mod_revision);
    let compares = keys.iter().map(|key| guarded::unchanged(key, mod_rev(key))).collect();
    let puts = written.iter().map(|key| {
        let value = state.get(key).cloned().flatten().unwrap_or_default();
        guarded::put(key, value.to_string())
    });
    let revision = guarded::write(&mut worker.client, compares, puts.collect()).await?;
    Ok((results.into(), revision))
}
