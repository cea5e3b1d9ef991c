//! The quota cost of a request in bytes, by etcd's formula.

use orrery_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op::Request};
use orrery_state_machine::txn_takes_space;

/// Cost of a key in addition to its key and value bytes.
const KV_OVERHEAD: u64 = 256;

/// Cost of a lease grant.
pub const LEASE: u64 = 64;

pub fn put(request: &PutRequest) -> u64 {
    KV_OVERHEAD + request.key.len() as u64 + request.value.len() as u64
}

/// Returns the cost of the more expensive branch, or 0 if the transaction needs no space.
pub fn txn(request: &TxnRequest) -> u64 {
    if txn_takes_space(request) { max_branch(request) } else { 0 }
}

fn max_branch(request: &TxnRequest) -> u64 {
    branch(&request.success).max(branch(&request.failure))
}

fn branch(operations: &[RequestOp]) -> u64 {
    let cost = |operation: &RequestOp| match &operation.request {
        Some(Request::RequestPut(request)) => put(request),
        Some(Request::RequestTxn(request)) => max_branch(request),
        Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) | None => 0,
    };
    operations.iter().map(cost).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_proto::etcdserverpb::RangeRequest;

    fn put_of(key: &'static str, value: &'static str) -> Request {
        let (key, value) = (key.into(), value.into());
        Request::RequestPut(PutRequest { key, value, ..PutRequest::default() })
    }

    fn txn_of(success: Vec<Request>, failure: Vec<Request>) -> TxnRequest {
        let ops = |requests: Vec<Request>| {
            requests.into_iter().map(|request| RequestOp { request: Some(request) }).collect()
        };
        TxnRequest { compare: Vec::new(), success: ops(success), failure: ops(failure) }
    }

    #[test]
    fn txn_cost_is_max_of_branches() {
        let check = |success, failure, cost| assert_eq!(txn(&txn_of(success, failure)), cost);
        let range = || Request::RequestRange(RangeRequest::default());
        check(vec![], vec![range()], 0);
        check(vec![put_of("a", "12")], vec![], 259);
        check(vec![put_of("a", "12"), range()], vec![put_of("a", "1"), put_of("b", "")], 515);
        let nested = Request::RequestTxn(txn_of(vec![], vec![put_of("abc", "")]));
        check(vec![nested, put_of("a", "")], vec![put_of("a", "")], 259 + 257);
    }
}
