//! Read-write transactions. Branch selection and all validation happen before the first change.
//! Range operations do see earlier writes of the same transaction.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{
    ApplyError, Rejection, Reply,
    apply::Effects,
    command::{CommandInfo, Replicated, RequiredPermission, SpaceUse, State},
    kv,
    prefix_quota::Changes,
};
use orrery_proto::etcdserverpb::{
    RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse, request_op::Request,
    response_op::Response,
};
use orrery_storage::Rows;
use orrery_tables::mvcc::{
    self, Head, WriteTxn,
    txn::{TxnPath, check_range},
};
use orrery_types::{KeyRange, RequestKind};

/// `alarm.rs` exempts a transaction without puts from NOSPACE.
impl Replicated for TxnRequest {
    const INFO: CommandInfo =
        CommandInfo::store(RequestKind::Txn, SpaceUse::Grows, RequiredPermission::KeyWrite);

    fn apply(self, state: State<'_, '_>) -> Result<Effects, ApplyError> {
        let path = check(state.batch, *state.head, &self)?;
        state.check_quotas(|| Changes::default().with_txn(&self, &path))?;
        state.write(|tx| {
            let mut response = run(tx, self, path)?;
            response.header = kv::header(tx.head());
            Ok((Reply::Txn(response), Vec::new()))
        })
    }
}

/// Evaluates the compares and validates the branches taken.
fn check(rows: &dyn Rows, head: Head, req: &TxnRequest) -> Result<TxnPath, ApplyError> {
    let path = TxnPath::evaluate(rows, head, req)?;
    check_path(rows, head, req, &path)?;
    let mut writes = WriteSet::default();
    writes.collect(req, &path)?;
    writes.check_deletes()?;
    Ok(path)
}

/// The write set of a transaction. A key may change only once per revision, so it cannot be put
/// twice, or both put and deleted.
#[derive(Default)]
struct WriteSet {
    puts: BTreeSet<Bytes>,
    deletes: Vec<KeyRange>,
}

impl WriteSet {
    fn collect(&mut self, request: &TxnRequest, path: &TxnPath) -> Result<(), Rejection> {
        let mut nested = path.nested.iter();
        for op in path.branch(request) {
            match &op.request {
                Some(Request::RequestPut(put)) => {
                    if !self.puts.insert(put.key.clone()) {
                        return Err(Rejection::Malformed("a key is put twice"));
                    }
                }
                Some(Request::RequestDeleteRange(request)) => {
                    let key = request.key.clone();
                    let range_end = request.range_end.clone();
                    self.deletes.push(KeyRange::from_wire(key, range_end));
                }
                Some(Request::RequestTxn(txn)) => {
                    let path = nested.next().expect("path has one entry per nested txn");
                    self.collect(txn, path)?;
                }
                Some(Request::RequestRange(_)) | None => {}
            }
        }
        Ok(())
    }

    fn check_deletes(&self) -> Result<(), Rejection> {
        let overlaps_put = |range: &KeyRange| {
            let first = self.puts.range(range.start().clone()..).next();
            first.is_some_and(|key| range.contains(key))
        };
        if self.deletes.iter().any(overlaps_put) {
            return Err(Rejection::Malformed("a key is put and deleted"));
        }
        Ok(())
    }
}

fn check_path(
    rows: &dyn Rows,
    head: Head,
    req: &TxnRequest,
    path: &TxnPath,
) -> Result<(), ApplyError> {
    let mut nested = path.nested.iter();
    for op in path.branch(req) {
        match &op.request {
            Some(Request::RequestRange(range)) => check_range(head, range)?,
            Some(Request::RequestPut(put)) => kv::check_put(rows, head, put)?,
            Some(Request::RequestDeleteRange(_)) => {}
            Some(Request::RequestTxn(txn)) => {
                let path = nested.next().expect("path has one entry per nested txn");
                check_path(rows, head, txn, path)?;
            }
            None => return Err(Rejection::Malformed("txn operation has no request").into()),
        }
    }
    Ok(())
}

/// Executes the chosen branch. As in etcd, the response of a nested transaction has an empty
/// header.
fn run(
    tx: &mut WriteTxn<'_, '_>,
    request: TxnRequest,
    path: TxnPath,
) -> Result<TxnResponse, ApplyError> {
    let branch = if path.succeeded { request.success } else { request.failure };
    let mut nested = path.nested.into_iter();
    let mut responses = Vec::with_capacity(branch.len());
    for RequestOp { request } in branch {
        let response = match request {
            Some(Request::RequestRange(range)) => {
                Some(Response::ResponseRange(mvcc::range(tx.rows(), tx.head(), &range)?))
            }
            Some(Request::RequestPut(put)) => Some(Response::ResponsePut(kv::put(tx, put)?)),
            Some(Request::RequestDeleteRange(range)) => {
                Some(Response::ResponseDeleteRange(kv::delete_range(tx, range)?))
            }
            Some(Request::RequestTxn(txn)) => {
                let path = nested.next().expect("path has one entry per nested txn");
                Some(Response::ResponseTxn(run(tx, txn, path)?))
            }
            None => None,
        };
        responses.push(ResponseOp { response });
    }
    let header = Some(ResponseHeader::default());
    Ok(TxnResponse { header, succeeded: path.succeeded, responses })
}
