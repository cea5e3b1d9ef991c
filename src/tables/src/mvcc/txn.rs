//! Evaluation of transaction compares, and execution of read-only transactions.

use std::cmp::Ordering;

use super::{
    Error, Head,
    index::{LiveKeys, Version},
};
use orrery_proto::etcdserverpb::{
    Compare, RangeRequest, RangeResponse, RequestOp, ResponseHeader, ResponseOp, TxnRequest,
    TxnResponse,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
    response_op::Response,
};
use orrery_storage::Rows;
use orrery_types::{KeyRange, LeaseId, Revision};

/// The branch taken by a transaction and by each transaction nested in that branch. All compares
/// see the state before the outermost transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnPath {
    pub succeeded: bool,
    /// One entry per nested transaction, in order.
    pub nested: Vec<TxnPath>,
}

impl TxnPath {
    pub fn evaluate(
        rows: &dyn Rows,
        head: Head,
        txn: &TxnRequest,
    ) -> Result<Self, orrery_storage::Error> {
        let mut succeeded = true;
        for compare in &txn.compare {
            if !eval_compare(rows, head, compare)? {
                succeeded = false;
                break;
            }
        }
        let mut path = TxnPath { succeeded, nested: Vec::new() };
        for op in path.branch(txn) {
            if let Some(Request::RequestTxn(nested)) = &op.request {
                path.nested.push(TxnPath::evaluate(rows, head, nested)?);
            }
        }
        Ok(path)
    }

    /// Returns the operations of the branch taken.
    pub fn branch<'a>(&self, request: &'a TxnRequest) -> &'a [RequestOp] {
        if self.succeeded { &request.success } else { &request.failure }
    }
}

/// Returns whether a transaction can bypass the Raft log. As in etcd, a nested transaction rules
/// this out.
pub fn is_read_only(request: &TxnRequest) -> bool {
    is_serializable(request).is_some()
}

/// Returns whether a read-only transaction can be served from local state, or `None` if it is not
/// read-only. As in etcd, this holds if all its ranges are serializable, including when it has only
/// compares.
pub fn is_serializable(request: &TxnRequest) -> Option<bool> {
    request.success.iter().chain(&request.failure).try_fold(true, |all, op| match &op.request {
        Some(Request::RequestRange(range)) => Some(all && range.serializable),
        Some(_) | None => None,
    })
}

/// Validates the revision of a Range inside a transaction, before any operation runs.
pub fn check_range(head: Head, request: &RangeRequest) -> Result<(), Error> {
    // A negative revision normally means the current one, but inside a transaction etcd compares it
    // with the compact revision.
    let compact_rev = head.compact_rev.map_or(-1, Revision::get);
    if request.revision < 0 && request.revision < compact_rev {
        return Err(Error::Compacted(head.compact_rev.unwrap_or(Revision::EMPTY_STORE)));
    }
    head.resolve(request.revision).map(|_| ())
}

/// Executes a read-only transaction. Write operations get an empty response.
pub(super) fn read(
    rows: &dyn Rows,
    head: Head,
    request: &TxnRequest,
    range: &mut dyn FnMut(&RangeRequest) -> Result<RangeResponse, Error>,
) -> Result<TxnResponse, Error> {
    let path = TxnPath::evaluate(rows, head, request)?;
    check(head, request, &path)?;
    let mut response = execute(request, &path, range)?;
    response.header = Some(ResponseHeader { revision: head.revision.get(), ..Default::default() });
    Ok(response)
}

fn check(head: Head, request: &TxnRequest, path: &TxnPath) -> Result<(), Error> {
    let mut nested = path.nested.iter();
    for op in path.branch(request) {
        match &op.request {
            Some(Request::RequestRange(range)) => check_range(head, range)?,
            Some(Request::RequestTxn(txn)) => {
                let path = nested.next().expect("path has one entry per nested txn");
                check(head, txn, path)?;
            }
            Some(Request::RequestPut(_) | Request::RequestDeleteRange(_)) | None => {}
        }
    }
    Ok(())
}

fn execute(
    request: &TxnRequest,
    path: &TxnPath,
    range: &mut dyn FnMut(&RangeRequest) -> Result<RangeResponse, Error>,
) -> Result<TxnResponse, Error> {
    let mut nested = path.nested.iter();
    let mut responses = Vec::new();
    for op in path.branch(request) {
        let response = match &op.request {
            Some(Request::RequestRange(request)) => Some(Response::ResponseRange(range(request)?)),
            Some(Request::RequestTxn(txn)) => {
                let path = nested.next().expect("path has one entry per nested txn");
                Some(Response::ResponseTxn(execute(txn, path, range)?))
            }
            Some(Request::RequestPut(_) | Request::RequestDeleteRange(_)) | None => None,
        };
        responses.push(ResponseOp { response });
    }
    let header = Some(ResponseHeader::default());
    Ok(TxnResponse { header, succeeded: path.succeeded, responses })
}

/// Returns whether `compare` holds for every key in its range. An empty range compares as one
/// missing key: numeric targets are 0, and every value compare fails.
fn eval_compare(
    rows: &dyn Rows,
    head: Head,
    compare: &Compare,
) -> Result<bool, orrery_storage::Error> {
    let range = KeyRange::from_wire(compare.key.clone(), compare.range_end.clone());
    let mut live = LiveKeys::new(rows, &range, head.revision)?;
    let Some(mut version) = live.step()? else {
        let by_value = matches!(CompareTarget::try_from(compare.target), Ok(CompareTarget::Value));
        return Ok(!by_value && accepts(compare, order(rows, compare, None)?));
    };
    loop {
        if !accepts(compare, order(rows, compare, Some(version))?) {
            return Ok(false);
        }
        match live.step()? {
            Some(next) => version = next,
            None => return Ok(true),
        }
    }
}

/// Orders the stored value against the operand. As in etcd, a missing or mismatched operand counts
/// as 0, and an unknown target compares equal.
fn order(
    rows: &dyn Rows,
    compare: &Compare,
    version: Option<Version>,
) -> Result<Ordering, orrery_storage::Error> {
    let Ok(target) = CompareTarget::try_from(compare.target) else { return Ok(Ordering::Equal) };
    let stored = match target {
        CompareTarget::Version => version.map_or(0, |version| version.version),
        CompareTarget::Create => version.map_or(0, |version| version.create_revision.get()),
        CompareTarget::Mod => version.map_or(0, |version| version.rev.main.get()),
        CompareTarget::Lease => version.and_then(|version| version.lease).map_or(0, LeaseId::get),
        CompareTarget::Value => {
            let stored = match version {
                Some(version) => version.read(rows)?.value,
                None => Default::default(),
            };
            return Ok(match &compare.target_union {
                Some(TargetUnion::Value(value)) => stored.cmp(value),
                _ => stored.as_ref().cmp(&[]),
            });
        }
    };
    let operand = match (target, &compare.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(number)))
        | (CompareTarget::Create, Some(TargetUnion::CreateRevision(number)))
        | (CompareTarget::Mod, Some(TargetUnion::ModRevision(number)))
        | (CompareTarget::Lease, Some(TargetUnion::Lease(number))) => *number,
        _ => 0,
    };
    Ok(stored.cmp(&operand))
}

fn accepts(compare: &Compare, order: Ordering) -> bool {
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true,
    }
}
