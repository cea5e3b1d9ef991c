//! Generates random transactions, excluding those that etcd accepts but Orrery rejects.

use std::collections::BTreeSet;

use bytes::Bytes;
use orrery_proto::etcdserverpb::{
    Compare, RequestOp, TxnRequest, compare::TargetUnion, request_op::Request as Operation,
};

use super::program::Generator;

/// One more than the default `--max-txn-ops`.
const TOO_MANY: usize = 129;

pub(super) fn txn(rng: &mut Generator) -> TxnRequest {
    loop {
        let mut txn = nested(rng, 0);
        if rng.pick(0..=200) == 0 {
            let compare = compare(rng);
            txn.compare = vec![compare; TOO_MANY];
        }
        if !has_missed_conflict(&txn.success) && !has_missed_conflict(&txn.failure) {
            return txn;
        }
    }
}

fn nested(rng: &mut Generator, depth: usize) -> TxnRequest {
    let compares = rng.pick(0..=2);
    let [success, failure] = [3, 2].map(|max| {
        let operations = rng.pick(0..=max);
        (0..operations).map(|_| RequestOp { request: operation(rng, depth) }).collect()
    });
    TxnRequest { compare: (0..compares).map(|_| compare(rng)).collect(), success, failure }
}

fn operation(rng: &mut Generator, depth: usize) -> Option<Operation> {
    Some(match rng.pick(0..=99) {
        0..40 => Operation::RequestPut(rng.put()),
        40..62 => Operation::RequestRange(rng.range()),
        62..80 => Operation::RequestDeleteRange(rng.delete()),
        80..99 if depth < 3 => Operation::RequestTxn(nested(rng, depth + 1)),
        80..99 => Operation::RequestRange(rng.range()),
        _ => return None,
    })
}

fn compare(rng: &mut Generator) -> Compare {
    if rng.pick(0..=99) == 0 {
        return Compare::default();
    }
    let number = i64::try_from(rng.pick(0..=4)).expect("at most 4") - 1;
    let (target, target_union) = match rng.pick(0..=4) {
        0 => (0, TargetUnion::Version(number)),
        1 => (1, TargetUnion::CreateRevision(rng.revision())),
        2 => (2, TargetUnion::ModRevision(rng.revision())),
        3 => (3, TargetUnion::Value(rng.value())),
        _ => (4, TargetUnion::Lease(if number < 1 { 0 } else { rng.lease() })),
    };
    let (target, target_union) = match rng.pick(0..=99) {
        0 => (target, None),
        1 => ((target + 1) % 5, Some(target_union)),
        2 => (rng.choose(&[-1, 5]), Some(target_union)),
        _ => (target, Some(target_union)),
    };
    Compare {
        result: if target_union.is_some() && rng.chance(2) {
            rng.choose(&[-1, 9])
        } else {
            rng.choose(&[0, 1, 2, 3])
        },
        target,
        key: rng.key(),
        range_end: if rng.chance(60) { Bytes::new() } else { rng.end() },
        target_union,
    }
}

/// The keys put and the ranges deleted by a list of operations.
#[derive(Default)]
struct Changes {
    puts: BTreeSet<Bytes>,
    deletes: Vec<(Bytes, Bytes)>,
}

impl Changes {
    fn add(&mut self, other: Changes) {
        self.puts.extend(other.puts);
        self.deletes.extend(other.deletes);
    }
}

/// Returns true if the branch both puts and deletes a key in a way that etcd's duplicate check may
/// miss: an unbounded delete, or a nested put before a nested delete.
fn has_missed_conflict(branch: &[RequestOp]) -> bool {
    changes(branch).is_none()
}

/// Collects the branch's changes. Returns `None` if they have a conflict that etcd may miss.
fn changes(branch: &[RequestOp]) -> Option<Changes> {
    let mut all = Changes::default();
    for operation in branch {
        match &operation.request {
            Some(Operation::RequestTxn(txn)) => {
                let mut nested = changes(&txn.success)?;
                nested.add(changes(&txn.failure)?);
                let conflicts = |(key, end): &(Bytes, Bytes)| covers(key, end, &all.puts);
                if nested.deletes.iter().any(conflicts) {
                    return None;
                }
                all.add(nested);
            }
            Some(Operation::RequestPut(put)) => drop(all.puts.insert(put.key.clone())),
            Some(Operation::RequestDeleteRange(delete)) => {
                all.deletes.push((delete.key.clone(), delete.range_end.clone()));
            }
            Some(Operation::RequestRange(_)) | None => (),
        }
    }
    let is_unbounded = |(key, end): &&(Bytes, Bytes)| end == "\0" && !key.is_empty();
    let mut unbounded = all.deletes.iter().filter(is_unbounded);
    let missed = unbounded.any(|(key, end)| covers(key, end, &all.puts));
    (!missed).then_some(all)
}

fn covers(key: &Bytes, end: &Bytes, puts: &BTreeSet<Bytes>) -> bool {
    puts.iter().any(|put| match end.as_ref() {
        b"" => put == key,
        b"\0" => put >= key,
        _ => put >= key && put < end,
    })
}
