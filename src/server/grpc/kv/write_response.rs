//! Rejects a write whose response would not fit into memory. Every member builds that response when
//! it applies the write, so it would stop all of them, also after a restart.

use bytes::Bytes;
use tonic::Status;

use super::Kv;
use crate::{grpc::offload::offload, mvcc, node::Freshness};
use base::{
    memory,
    proto::etcdserverpb::{DeleteRangeRequest, RangeRequest, TxnRequest, request_op::Request},
};

/// Returns the read that a deletion includes, if any.
pub(super) fn of_delete(delete: &DeleteRangeRequest) -> Option<RangeRequest> {
    delete.prev_kv.then(|| range(&delete.key, &delete.range_end))
}

/// Returns the reads in both branches of a transaction.
pub(super) fn of_txn(txn: &TxnRequest) -> Vec<RangeRequest> {
    let mut reads = Vec::new();
    for request in txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref()) {
        match request {
            Request::RequestRange(range) => {
                reads.extend((!range.count_only).then(|| range.clone()))
            }
            Request::RequestPut(put) => {
                reads.extend(put.prev_kv.then(|| range(&put.key, &Bytes::new())))
            }
            Request::RequestDeleteRange(delete) => reads.extend(of_delete(delete)),
            Request::RequestTxn(txn) => reads.append(&mut of_txn(txn)),
        }
    }
    reads
}

fn range(key: &Bytes, end: &Bytes) -> RangeRequest {
    RangeRequest { key: key.clone(), range_end: end.clone(), ..RangeRequest::default() }
}

impl Kv {
    /// Checks that the results of `reads` fit into one response.
    pub(super) async fn check_response(&self, reads: Vec<RangeRequest>) -> Result<(), Status> {
        let keys = |read: &RangeRequest| match usize::try_from(read.limit) {
            _ if read.range_end.is_empty() => 1,
            Ok(limit @ 1..) => limit,
            _ => usize::MAX,
        };
        let keys = reads.iter().map(keys).fold(0, usize::saturating_add);
        let limit = memory::response_bytes_max();
        if keys.saturating_mul(self.settings.max_request_bytes) <= limit {
            return Ok(());
        }
        let view = Box::pin(self.reader.view(Freshness::Any)).await?;
        // A key-value pair takes at most this many times its rows' size in memory.
        let bound = view.keys().snapshot().store_bytes().saturating_mul(3 * reads.len() as u64);
        if bound <= limit as u64 {
            return Ok(());
        }
        let _guard = view.keys().snapshot().cancel_on_drop();
        Box::pin(offload(move || measure(view.keys(), &reads, limit))).await
    }
}

fn measure(view: &mvcc::View, reads: &[RangeRequest], mut left: usize) -> Result<(), mvcc::Error> {
    // An invalid read is rejected when it is applied, if its branch is taken.
    for mut pages in reads.iter().filter_map(|read| view.pages(read).ok()) {
        while !pages.is_done() {
            let page = view.next_page(&mut pages)?;
            let bytes = page.iter().map(|kv| size_of_val(kv) + kv.key.len() + kv.value.len()).sum();
            left = left.checked_sub(bytes).ok_or(mvcc::Error::TOO_LARGE)?;
        }
    }
    Ok(())
}
