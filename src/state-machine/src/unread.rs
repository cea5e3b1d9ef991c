//! Removes the reads from a write whose reply nobody receives. They may be as large as the store,
//! and only the process that proposed the write has reserved memory for them.

use orrery_proto::{
    command::command::Operation,
    etcdserverpb::{TxnRequest, request_op::Request},
};

/// Changes neither the effect of an authorized `operation`, nor whether it is rejected.
pub(super) fn remove_reads(operation: &mut Operation) {
    match operation {
        Operation::Put(put) => put.prev_kv = false,
        Operation::DeleteRange(delete) => delete.prev_kv = false,
        Operation::Txn(txn) => remove_from_txn(txn),
        _ => {}
    }
}

fn remove_from_txn(txn: &mut TxnRequest) {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            // Its revision and its options are still checked.
            Some(Request::RequestRange(range)) => {
                range.range_end.clear();
                range.count_only = true;
            }
            Some(Request::RequestPut(put)) => put.prev_kv = false,
            Some(Request::RequestDeleteRange(delete)) => delete.prev_kv = false,
            Some(Request::RequestTxn(txn)) => remove_from_txn(txn),
            None => {}
        }
    }
}
