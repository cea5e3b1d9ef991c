//! Revisions as the transactions that make them again.
//!
//! etcd can't be asked to write at a given revision, and takes concurrent requests in any order. So
//! each transaction compares: its own first key must be as it was before, so that it has its effect
//! once; and a key must be as the revision before has left it, so that it comes in its turn.
//!
//! One at a time, each would wait for the disks of a quorum. So those of several revisions are
//! chained, each the `else` of the next. The chain makes whichever revision is due, and is sent
//! once for each of them, in any order.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;

use crate::{
    mvcc::{self, Change},
    state_machine::View,
};
use base::{
    proto::{
        etcdserverpb::{
            Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
            TxnResponse,
            compare::{CompareTarget, TargetUnion},
            request_op::Request,
            response_op::Response,
        },
        mvccpb::KeyValue,
    },
    types::{KeyRange, LeaseId, Revision},
};

/// Bytes of revisions in a chain, unless the first alone has more. The source is sent them once for
/// each revision.
const CHAIN_BYTES: usize = 64 << 10;

/// Operations that etcd allows in a transaction, unless a flag says otherwise.
const OPERATIONS_MAX: usize = 128;

/// Those of each level where there are more: nested transactions share that allowance, and three
/// levels hold 74,088.
const NESTED_MAX: usize = OPERATIONS_MAX / 3;

/// A transaction that makes the next of some revisions.
pub(super) struct Chain {
    pub(super) txn: TxnRequest,
    /// How many those are, and so how often it is to be sent.
    pub(super) revisions: usize,
    /// All that it names.
    pub(super) leases: BTreeSet<LeaseId>,
}

/// That for up to `most` revisions after one that the source has.
pub(super) fn after(view: &View, done: i64, most: usize) -> Result<Chain, mvcc::Error> {
    let from = Revision::from_wire(done + 1).expect("the source has a revision");
    let all = KeyRange::From(Bytes::new());
    let (changes, _) = view.keys().history(&[all], from, CHAIN_BYTES)?;
    let mut chain = Chain { txn: TxnRequest::default(), revisions: 0, leases: BTreeSet::new() };
    let (mut turn, mut bytes, mut allowed) = (None, 0, 0);
    for Change { revision, events } in changes.into_iter().take(most) {
        let kvs: Vec<KeyValue> = events.into_iter().filter_map(|event| event.kv).collect();
        let Some(first) = kvs.first() else { break };
        let before = view.keys().before(&first.key, revision)?.map_or(0, |kv| kv.mod_revision);
        let compare = turn.take().into_iter().chain([changed_at(&first.key, before)]).collect();
        let success = nested(operations(view, revision, &kvs)?);
        let mut txn = TxnRequest { compare, success, failure: Vec::new() };
        (bytes, allowed) = (bytes + txn.encoded_len(), allowed + allowance(&txn));
        if chain.revisions > 0 {
            if bytes > CHAIN_BYTES || allowed > OPERATIONS_MAX {
                break;
            }
            txn.failure = nested(vec![Request::RequestTxn(chain.txn)]);
        }
        (chain.txn, chain.revisions) = (txn, chain.revisions + 1);
        chain.leases.extend(kvs.iter().filter_map(|kv| LeaseId::from_wire(kv.lease)));
        turn = match kvs.iter().find(|kv| is_put(kv)) {
            Some(put) => Some(changed_at(&put.key, revision.get())),
            None if before <= done => Some(changed_at(&first.key, 0)),
            // The key is also missing before an earlier link of the chain has made it.
            None => break,
        };
    }
    Ok(chain)
}

/// By how many revisions the one that a chain has made lies before its last; `None` if it has made
/// none.
pub(super) fn made(answer: &TxnResponse) -> Option<usize> {
    match answer.responses.first().and_then(|first| first.response.as_ref()) {
        _ if answer.succeeded => Some(0),
        Some(Response::ResponseTxn(earlier)) => Some(made(earlier)? + 1),
        _ => None,
    }
}

/// What a transaction needs of [`OPERATIONS_MAX`], as etcd counts it.
fn allowance(txn: &TxnRequest) -> usize {
    let nested = txn.success.iter().chain(&txn.failure).filter_map(|it| match &it.request {
        Some(Request::RequestTxn(nested)) => Some(allowance(nested)),
        _ => None,
    });
    txn.compare.len().max(txn.success.len()).max(txn.failure.len()) + nested.max().unwrap_or(0)
}

fn is_put(kv: &KeyValue) -> bool {
    kv.version != 0
}

/// 0 for a key that is missing.
pub(in crate::node::connect) fn changed_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        key: key.clone(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    }
}

fn operations(view: &View, at: Revision, kvs: &[KeyValue]) -> Result<Vec<Request>, mvcc::Error> {
    let puts: BTreeSet<&Bytes> = kvs.iter().filter(|kv| is_put(kv)).map(|kv| &kv.key).collect();
    let is_run = |one: &KeyValue, next: &KeyValue| {
        kvs.len() > OPERATIONS_MAX && !is_put(one) && !is_put(next) && one.key < next.key
    };
    let mut operations = Vec::new();
    // Deletions of keys that were neighbours become one; last is what is looked at next.
    let mut runs: Vec<&[KeyValue]> = kvs.chunk_by(is_run).rev().collect();
    while let Some(run) = runs.pop() {
        let (key, value, lease) = (run[0].key.clone(), run[0].value.clone(), run[0].lease);
        let range_end: Bytes = match run {
            [one] if is_put(one) => {
                let put = PutRequest { key, value, lease, ..PutRequest::default() };
                operations.push(Request::RequestPut(put));
                continue;
            }
            [_, .., last] => [&last.key[..], &[0]].concat().into(),
            _ => Bytes::new(),
        };
        let is_whole = range_end.is_empty()
            || puts.range::<&Bytes, _>(&key..&range_end).next().is_none()
                && count(view, &key, &range_end, at.get() - 1)? == run.len();
        if is_whole {
            let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
            operations.push(Request::RequestDeleteRange(delete));
        } else {
            let (earlier, later) = run.split_at(run.len() / 2);
            runs.extend([later, earlier]);
        }
    }
    Ok(operations)
}

fn count(view: &View, key: &Bytes, range_end: &Bytes, revision: i64) -> Result<usize, mvcc::Error> {
    let (key, range_end) = (key.clone(), range_end.clone());
    let range = RangeRequest { key, range_end, revision, count_only: true, ..Default::default() };
    Ok(usize::try_from(view.keys().range(&range)?.count).unwrap_or(usize::MAX))
}

fn nested(operations: Vec<Request>) -> Vec<RequestOp> {
    let operation = |request| RequestOp { request: Some(request) };
    let most = if operations.len() <= OPERATIONS_MAX { OPERATIONS_MAX } else { NESTED_MAX };
    let mut level: Vec<RequestOp> = operations.into_iter().map(operation).collect();
    while level.len() > most {
        let txn = |some: &[RequestOp]| TxnRequest { success: some.to_vec(), ..Default::default() };
        level = level.chunks(most).map(txn).map(Request::RequestTxn).map(operation).collect();
    }
    level
}

#[cfg(test)]
mod tests;
