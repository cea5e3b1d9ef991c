//! Revisions as the transactions that make them again.
//!
//! etcd can't be asked to write at a given revision, and takes concurrent requests in any order. So
//! each transaction compares: its own first key must be as it was before, so that it has its effect
//! once; and a key must be as the revision before has left it, so that it comes in its turn.
//!
//! One at a time, each would wait for the disks of a quorum. So a round sends many at once, with a
//! request for each. A request is a chain of its own revision and some before it, each the `else`
//! of the next, and makes whichever of them is due. One that comes too early or too late makes
//! none, and those behind it then make up for that, as far as their chains reach back.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;

use super::batch_size::Pace;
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

/// Bytes of revisions in a chain, unless one alone has more.
const CHAIN_BYTES: usize = 64 << 10;

/// Bytes of revisions after which a round ends. Each is sent once for every chain that has it.
const ROUND_BYTES: usize = 256 << 10;

/// Operations that etcd allows in a transaction, unless a flag says otherwise.
const OPERATIONS_MAX: usize = 128;

/// Those of each level where there are more: nested transactions share that allowance, and three
/// levels hold 74,088.
const NESTED_MAX: usize = OPERATIONS_MAX / 3;

/// Requests that are sent at once. In their order they make one revision each; in any other order
/// they make at least those of the first chain, and none twice or out of turn.
pub(super) struct Round {
    pub(super) chains: Vec<Chain>,
    /// All that they name.
    pub(super) leases: BTreeSet<LeaseId>,
    /// The keys that they delete.
    pub(super) deleted: BTreeSet<Bytes>,
}

/// A transaction that makes one of some revisions, if that is the source's next.
pub(super) struct Chain {
    pub(super) txn: TxnRequest,
    /// The newest of them.
    pub(super) last: i64,
}

/// The round that follows a revision that the source has.
pub(super) fn after(view: &View, done: i64, pace: Pace) -> Result<Round, mvcc::Error> {
    let from = Revision::from_wire(done + 1).expect("the source has a revision");
    let all = KeyRange::From(Bytes::new());
    let (changes, _) = view.keys().history(&[all], from, ROUND_BYTES)?;
    let (mut links, mut leases, mut created) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
    let (mut turn, mut deleted) = (None, BTreeSet::new());
    for Change { revision, events } in changes.into_iter().take(pace.round) {
        let kvs: Vec<KeyValue> = events.into_iter().filter_map(|event| event.kv).collect();
        let Some(first) = kvs.first() else { break };
        // A key that is missing before and after would tell neither whether a revision is due, nor
        // whether it has been made.
        if kvs.iter().any(|kv| !is_put(kv) && created.contains(&kv.key)) {
            break;
        }
        created.extend(kvs.iter().filter(|kv| kv.version == 1).map(|kv| kv.key.clone()));
        let before = view.keys().before(&first.key, revision)?.map_or(0, |kv| kv.mod_revision);
        let compare = turn.take().into_iter().chain([changed_at(&first.key, before)]).collect();
        let mut success = operations(view, revision, &kvs, kvs.len() > OPERATIONS_MAX)?;
        // Fails once the source is compacted up to this revision; see `unanswered.rs`.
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
        turn = Some(match kvs.iter().find(|kv| is_put(kv)) {
            Some(put) => changed_at(&put.key, revision.get()),
            None => changed_at(&first.key, 0),
        });
    }
    Ok(Round { chains: chains(&links, done, pace.chain), leases, deleted })
}

/// One for each link, of up to `most` links. The first ones are all the same, so that their order
/// does not matter.
fn chains(links: &[TxnRequest], done: i64, most: usize) -> Vec<Chain> {
    let first = fitting(links.iter().take(most));
    let chain = |end: usize| {
        let begin = end - fitting(links[..end].iter().rev().take(most));
        let txn = links[begin..end].iter().cloned().reduce(|earlier, link| TxnRequest {
            failure: nested(vec![Request::RequestTxn(earlier)]),
            ..link
        });
        Chain { txn: txn.expect("one link fits"), last: done + count_of(end) }
    };
    (1..=links.len()).map(|end| chain(end.max(first))).collect()
}

/// How many of the first links the source takes in one request; one in any case.
fn fitting<'a>(links: impl Iterator<Item = &'a TxnRequest>) -> usize {
    let (mut bytes, mut allowed) = (0, 0);
    let fits = |link: &&TxnRequest| {
        (bytes, allowed) = (bytes + link.encoded_len(), allowed + allowance(link));
        bytes <= CHAIN_BYTES && allowed <= OPERATIONS_MAX
    };
    links.take_while(fits).count().max(1)
}

/// The revision that a chain has made, if any. `last` is its newest.
pub(super) fn made(answer: &TxnResponse, last: i64) -> Option<i64> {
    match answer.responses.first().and_then(|first| first.response.as_ref()) {
        _ if answer.succeeded => Some(last),
        Some(Response::ResponseTxn(earlier)) => made(earlier, last - 1),
        _ => None,
    }
}

/// Some of a round's revisions as a difference of revisions.
pub(in crate::node::migration) fn count_of(revisions: usize) -> i64 {
    i64::try_from(revisions).expect("a round is short")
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
pub(in crate::node::migration) fn changed_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        key: key.clone(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    }
}

/// `merges`: whether the deletions of neighbouring keys become one, which takes reads.
pub(super) fn operations(
    view: &View,
    at: Revision,
    kvs: &[KeyValue],
    merges: bool,
) -> Result<Vec<Request>, mvcc::Error> {
    let puts: BTreeSet<&Bytes> = kvs.iter().filter(|kv| is_put(kv)).map(|kv| &kv.key).collect();
    let is_run = |one: &KeyValue, next: &KeyValue| {
        merges && !is_put(one) && !is_put(next) && one.key < next.key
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

/// Operations in as many levels as etcd needs to take them.
pub(super) fn nested(operations: Vec<Request>) -> Vec<RequestOp> {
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
