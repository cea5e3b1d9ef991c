//! Helpers for optimistic transactions: read, then write if the keys read are unchanged.

use std::collections::BTreeMap;

use orrery_proto::{
    etcdserverpb::{
        Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
    },
    mvccpb::KeyValue,
};

use crate::client::{CallError, Client};

pub(super) use crate::history::revision;

/// Returns the definite error for a failed comparison.
pub(super) fn compare_failed() -> CallError {
    CallError::definite("Compare", "compare failed")
}

pub(super) fn get(key: &str) -> RangeRequest {
    RangeRequest { key: key.to_owned().into(), ..Default::default() }
}

/// Builds a range request for all keys with `prefix`.
pub(super) fn prefix(prefix: &str) -> RangeRequest {
    let mut end = prefix.as_bytes().to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    RangeRequest { key: prefix.to_owned().into(), range_end: end.into(), ..Default::default() }
}

pub(super) fn put(key: &str, value: String) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: value.into(), ..Default::default() }
}

/// Compares a key's mod revision. 0 matches a missing key.
pub(super) fn unchanged(key: &str, revision: i64) -> Compare {
    compare(key, CompareTarget::Mod, TargetUnion::ModRevision(revision))
}

/// Compares a key's create revision, which fails once the key has been deleted.
pub(super) fn created(key: &str, revision: i64) -> Compare {
    compare(key, CompareTarget::Create, TargetUnion::CreateRevision(revision))
}

pub(super) fn has_value(key: &str, value: String) -> Compare {
    compare(key, CompareTarget::Value, TargetUnion::Value(value.into()))
}

fn compare(key: &str, target: CompareTarget, operand: TargetUnion) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: target.into(),
        key: key.to_owned().into(),
        target_union: Some(operand),
        ..Default::default()
    }
}

pub(super) fn operation(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

/// Reads `keys` atomically. Returns their values and the read revision.
pub(super) async fn read(
    client: &mut Client,
    keys: &[String],
) -> Result<(BTreeMap<String, KeyValue>, i64), CallError> {
    let ranges = keys.iter().map(|key| operation(Request::RequestRange(get(key))));
    let request = TxnRequest { success: ranges.collect(), ..Default::default() };
    let response: TxnResponse = client.call(request).await?;
    let revision = revision(response.header.as_ref());
    let ranges = response.responses.into_iter().filter_map(|response| match response.response {
        Some(Response::ResponseRange(range)) => Some(range.kvs),
        _ => None,
    });
    let kvs = ranges.flatten().map(|kv| (text(&kv.key), kv));
    Ok((kvs.collect(), revision))
}

/// Writes if all comparisons hold. Returns the revision of the write.
pub(super) async fn write(
    client: &mut Client,
    compares: Vec<Compare>,
    puts: Vec<PutRequest>,
) -> Result<i64, CallError> {
    let success = puts.into_iter().map(|put| operation(Request::RequestPut(put))).collect();
    let request = TxnRequest { compare: compares, success, ..Default::default() };
    let response: TxnResponse = client.call(request).await?;
    match response.succeeded {
        true => Ok(revision(response.header.as_ref())),
        false => Err(compare_failed()),
    }
}

pub(super) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
