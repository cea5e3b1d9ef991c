//! Conversion of local revisions into transactions that recreate them on the source.
//!
//! etcd cannot write at a given revision, and handles concurrent requests in any order. Each
//! transaction therefore has two compares. Its own first key must still be in its previous state,
//! so that it applies only once; and a key must be as the preceding revision left it, so that it
//! applies in order.
//!
//! Sent sequentially, each transaction would wait for a quorum fsync, so a *round* sends many
//! concurrently, one request per revision. Each request is a *chain* of its own revision and
//! several predecessors, each nested in the `else` branch of the next, and applies whichever is
//! due. A request that arrives too early or too late applies nothing, and later requests compensate
//! as far back as their chains reach.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;

use super::batch_size::Pacer;
use orrery_proto::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
        compare::{CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
    },
    mvccpb::KeyValue,
};
use orrery_state_machine::View;
use orrery_tables::mvcc::{self, Change};
use orrery_types::{KeyRange, LeaseId, Revision};

/// Maximum size of a chain, unless a single revision is larger.
const CHAIN_BYTES: usize = 64 << 10;

/// Size of the revisions at which a round is cut off. Each is sent once per chain that includes it.
const ROUND_BYTES: usize = 256 << 10;

/// etcd's default `--max-txn-ops`.
const OPERATIONS_MAX: usize = 128;

/// Operations per nesting level for larger revisions. Nested transactions share the limit, and 3
/// levels hold 74,088 operations.
const NESTED_MAX: usize = OPERATIONS_MAX / 3;

/// Requests that are sent concurrently. In order, each applies one revision. In any other order
/// they apply at least the first chain's revisions, and none twice or out of sequence.
pub(super) struct Round {
    pub(super) chains: Vec<Chain>,
    /// The leases that the revisions refer to.
    pub(super) leases: BTreeSet<LeaseId>,
    /// The keys that the revisions delete.
    pub(super) deleted: BTreeSet<Bytes>,
}

/// A transaction that applies whichever of several consecutive revisions is next on the source.
pub(super) struct Chain {
    pub(super) txn: TxnRequest,
    /// The last revision in the chain.
    pub(super) last: i64,
}

/// Builds the round for the revisions after `done`, which the source already has.
pub(super) fn next_round(view: &View, done: i64, pacer: Pacer) -> Result<Round, mvcc::Error> {
    let from = Revision::from_wire(done + 1).expect("the source has a revision");
    let all = KeyRange::From(Bytes::new());
    let (changes, _) = view.keys().history(&[all], from, ROUND_BYTES)?;
    let mut links = Vec::new();
    let mut leases = BTreeSet::new();
    let mut created = BTreeSet::new();
    let mut guard = None;
    let mut deleted = BTreeSet::new();
    for Change { revision, events } in changes.into_iter().take(pacer.round) {
        let kvs: Vec<KeyValue> = events.into_iter().filter_map(|event| event.kv).collect();
        let Some(first) = kvs.first() else { break };
        // If a key is created and deleted within a round, its absence does not show whether the
        // revision is due or already applied.
        if kvs.iter().any(|kv| !is_put(kv) && created.contains(&kv.key)) {
            break;
        }
        created.extend(kvs.iter().filter(|kv| kv.version == 1).map(|kv| kv.key.clone()));
        let before = view.keys().prev_kv(&first.key, revision)?.map_or(0, |kv| kv.mod_revision);
        let compare =
            guard.take().into_iter().chain([mod_revision_is(&first.key, before)]).collect();
        let mut success = operations(view, revision, &kvs, kvs.len() > OPERATIONS_MAX)?;
        // Fails once the source is compacted up to this revision; see `sync/in_flight.rs`.
        let read = RangeRequest {
            key: "\0".into(),
            revision: revision.get() - 1,
            count_only: true,
            ..Default::default()
        };
        success.extend((before == 0).then_some(Request::RequestRange(read)));
        let success = nested(success);
        deleted.extend(kvs.iter().filter(|kv| !is_put(kv)).map(|kv| kv.key.clone()));
        links.push(TxnRequest { compare, success, failure: Vec::new() });
        leases.extend(kvs.iter().filter_map(|kv| LeaseId::from_wire(kv.lease)));
        guard = Some(match kvs.iter().find(|kv| is_put(kv)) {
            Some(put) => mod_revision_is(&put.key, revision.get()),
            None => mod_revision_is(&first.key, 0),
        });
    }
    Ok(Round { chains: chains(&links, done, pacer.chain), leases, deleted })
}

/// Builds one chain of up to `max` links per link. The first few chains are identical, so their
/// order does not matter.
fn chains(links: &[TxnRequest], done: i64, max: usize) -> Vec<Chain> {
    let first = fitting(links.iter().take(max));
    let chain = |end: usize| {
        let begin = end - fitting(links[..end].iter().rev().take(max));
        let txn = links[begin..end].iter().cloned().reduce(|earlier, link| TxnRequest {
            failure: nested(vec![Request::RequestTxn(earlier)]),
            ..link
        });
        Chain { txn: txn.expect("one link fits"), last: done + to_i64(end) }
    };
    (1..=links.len()).map(|end| chain(end.max(first))).collect()
}

/// Returns how many leading links fit in one request; at least 1.
fn fitting<'a>(links: impl Iterator<Item = &'a TxnRequest>) -> usize {
    let mut bytes = 0;
    let mut ops = 0;
    let fits = |link: &&TxnRequest| {
        (bytes, ops) = (bytes + link.encoded_len(), ops + op_count(link));
        bytes <= CHAIN_BYTES && ops <= OPERATIONS_MAX
    };
    links.take_while(fits).count().max(1)
}

/// Returns the revision that a chain applied, if any. `last` is the chain's last revision.
pub(super) fn applied_revision(resp: &TxnResponse, last: i64) -> Option<i64> {
    match resp.responses.first().and_then(|first| first.response.as_ref()) {
        _ if resp.succeeded => Some(last),
        Some(Response::ResponseTxn(earlier)) => applied_revision(earlier, last - 1),
        _ => None,
    }
}

/// Converts a count of revisions to a revision offset.
pub(crate) fn to_i64(revisions: usize) -> i64 {
    i64::try_from(revisions).expect("a round is short")
}

/// Returns the operations that `txn` counts against [`OPERATIONS_MAX`], as etcd counts them.
fn op_count(txn: &TxnRequest) -> usize {
    let nested = txn.success.iter().chain(&txn.failure).filter_map(|op| match &op.request {
        Some(Request::RequestTxn(nested)) => Some(op_count(nested)),
        _ => None,
    });
    txn.compare.len().max(txn.success.len()).max(txn.failure.len()) + nested.max().unwrap_or(0)
}

fn is_put(kv: &KeyValue) -> bool {
    kv.version != 0
}

/// Returns a compare on the mod revision of `key`; 0 matches a missing key.
pub(crate) fn mod_revision_is(key: &Bytes, revision: i64) -> Compare {
    Compare {
        key: key.clone(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    }
}

/// Converts a revision's changes to operations. With `merge`, deletes of adjacent keys become range
/// deletes, which costs extra reads.
pub(super) fn operations(
    view: &View,
    at: Revision,
    kvs: &[KeyValue],
    merge: bool,
) -> Result<Vec<Request>, mvcc::Error> {
    let puts: BTreeSet<&Bytes> = kvs.iter().filter(|kv| is_put(kv)).map(|kv| &kv.key).collect();
    let is_run = |one: &KeyValue, next: &KeyValue| {
        merge && !is_put(one) && !is_put(next) && one.key < next.key
    };
    let mut operations = Vec::new();
    // Stack of candidate runs of adjacent deletes, with the next one on top.
    let mut runs: Vec<&[KeyValue]> = kvs.chunk_by(is_run).rev().collect();
    while let Some(run) = runs.pop() {
        let key = run[0].key.clone();
        let value = run[0].value.clone();
        let lease = run[0].lease;
        let range_end: Bytes = match run {
            [one] if is_put(one) => {
                let put = PutRequest { key, value, lease, ..PutRequest::default() };
                operations.push(Request::RequestPut(put));
                continue;
            }
            [_, .., last] => [&last.key[..], &[0]].concat().into(),
            _ => Bytes::new(),
        };
        let is_exact = range_end.is_empty()
            || puts.range::<&Bytes, _>(&key..&range_end).next().is_none()
                && count(view, &key, &range_end, at.get() - 1)? == run.len();
        if is_exact {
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
    let key = key.clone();
    let range_end = range_end.clone();
    let range = RangeRequest { key, range_end, revision, count_only: true, ..Default::default() };
    Ok(usize::try_from(view.keys().range(&range)?.count).unwrap_or(usize::MAX))
}

/// Nests operations in as many levels as etcd's limit requires.
pub(super) fn nested(operations: Vec<Request>) -> Vec<RequestOp> {
    let operation = |request| RequestOp { request: Some(request) };
    let max = if operations.len() <= OPERATIONS_MAX { OPERATIONS_MAX } else { NESTED_MAX };
    let mut level: Vec<RequestOp> = operations.into_iter().map(operation).collect();
    while level.len() > max {
        let txn = |ops: &[RequestOp]| TxnRequest { success: ops.to_vec(), ..Default::default() };
        level = level.chunks(max).map(txn).map(Request::RequestTxn).map(operation).collect();
    }
    level
}

#[cfg(test)]
mod tests;
