//! Helpers for read-only transactions, which are served from a view and bypass the log.

use orrery_proto::etcdserverpb::{RangeRequest, RequestOp, TxnRequest, request_op::Request};

/// Returns whether the transaction reads only single keys.
pub(super) fn is_short(txn: &TxnRequest) -> bool {
    ranges(txn).all(|range| range.range_end.is_empty())
        && txn.compare.iter().all(|compare| compare.range_end.is_empty())
}

/// Returns the range operations of both branches.
pub(super) fn ranges(txn: &TxnRequest) -> impl Iterator<Item = &RangeRequest> {
    txn.success.iter().chain(&txn.failure).filter_map(range)
}

fn range(operation: &RequestOp) -> Option<&RangeRequest> {
    match operation.request.as_ref()? {
        Request::RequestRange(range) => Some(range),
        Request::RequestPut(_) | Request::RequestDeleteRange(_) | Request::RequestTxn(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_proto::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest};
    use orrery_tables::mvcc::txn::is_serializable;

    fn get(key: &'static str, serializable: bool) -> Request {
        Request::RequestRange(RangeRequest { key: key.into(), serializable, ..Default::default() })
    }

    fn list() -> Request {
        let range = RangeRequest { key: "a".into(), range_end: "b".into(), ..Default::default() };
        Request::RequestRange(range)
    }

    fn txn(success: Vec<Request>, failure: Vec<Request>) -> TxnRequest {
        let operations = |requests: Vec<Request>| {
            requests.into_iter().map(|request| RequestOp { request: Some(request) }).collect()
        };
        TxnRequest {
            compare: vec![Compare { key: "k".into(), ..Default::default() }],
            success: operations(success),
            failure: operations(failure),
        }
    }

    #[track_caller]
    fn check(success: Vec<Request>, failure: Vec<Request>, expected: Option<bool>) {
        assert_eq!(is_serializable(&txn(success, failure)), expected);
    }

    #[test]
    fn serializable_only_if_all_ranges_are() {
        check(vec![get("a", false)], vec![], Some(false));
        check(vec![get("a", true)], vec![get("b", false)], Some(false));
        check(vec![get("a", true)], vec![get("b", true)], Some(true));
    }

    #[test]
    fn compare_only_txn_is_serializable() {
        check(vec![], vec![], Some(true));
    }

    #[test]
    fn write_in_either_branch_is_not_read_only() {
        let put = || Request::RequestPut(PutRequest::default());
        let delete = || Request::RequestDeleteRange(DeleteRangeRequest::default());
        let nested = || Request::RequestTxn(TxnRequest::default());
        for write in [put, delete, nested] {
            check(vec![get("a", true), write()], vec![], None);
            check(vec![], vec![write()], None);
        }
    }

    #[test]
    fn short_txn_reads_only_single_keys() {
        assert!(is_short(&txn(vec![get("a", true)], vec![])));
        assert!(!is_short(&txn(vec![], vec![list()])));
        let mut range_compare = txn(vec![], vec![]);
        range_compare.compare[0].range_end = "z".into();
        assert!(!is_short(&range_compare));
    }
}
