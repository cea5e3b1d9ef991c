//! KV service behind the fast path: validates requests and returns empty responses.

use tonic::{Request, Response, Status, async_trait};

use super::{TIMES_MAX_TXN_OPS, operations, survives};
use crate::{
    grpc::{kv::Messages, validate},
    settings::Settings,
};
use base::proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse, kv_server::Kv,
};

pub(super) struct Checked(pub(super) Settings);

type Answered<T> = Result<Response<T>, Status>;

fn answer<Q, A: Default, E: Into<Status>>(
    request: &Request<Q>,
    check: impl FnOnce(&Q) -> Result<(), E>,
) -> Answered<A>
where
    Q: prost::Message + Default + PartialEq,
{
    survives(request.get_ref());
    check(request.get_ref()).map(|()| Response::new(A::default())).map_err(Into::into)
}

#[async_trait]
impl Kv for Checked {
    type RangeStreamStream = Messages;

    async fn range(&self, request: Request<RangeRequest>) -> Answered<RangeResponse> {
        answer(&request, validate::range)
    }

    async fn put(&self, request: Request<PutRequest>) -> Answered<PutResponse> {
        answer(&request, |put| validate::put(put, &self.0))
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Answered<DeleteRangeResponse> {
        answer(&request, |delete| validate::delete_range(delete, &self.0))
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Answered<TxnResponse> {
        let most = TIMES_MAX_TXN_OPS * self.0.max_txn_ops;
        assert!(operations(request.get_ref()) <= most, "uncounted");
        answer(&request, |txn| validate::txn(txn, &self.0))
    }

    async fn range_stream(&self, _: Request<RangeRequest>) -> Answered<Messages> {
        panic!("streaming call took the fast path")
    }

    async fn compact(&self, _: Request<CompactionRequest>) -> Answered<CompactionResponse> {
        panic!("root-only call took the fast path")
    }
}
