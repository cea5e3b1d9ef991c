//! KV service behind the fast path: validates requests and returns empty responses.

use tonic::{Request, Response, Status};

use super::{TXN_OPS_FACTOR, assert_round_trip, count_ops};
use orrery_api::grpc::{kv::RangeStream, validate};
use orrery_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse, kv_server::Kv,
};
use orrery_settings::Settings;

pub(super) struct ValidatingKv(pub(super) Settings);

type RpcResult<T> = Result<Response<T>, Status>;

fn respond<Q, A: Default, E: Into<Status>>(
    request: &Request<Q>,
    check: impl FnOnce(&Q) -> Result<(), E>,
) -> RpcResult<A>
where
    Q: prost::Message + Default + PartialEq,
{
    assert_round_trip(request.get_ref());
    check(request.get_ref()).map(|()| Response::new(A::default())).map_err(Into::into)
}

impl Kv for ValidatingKv {
    type RangeStreamStream = RangeStream;

    async fn range(&self, request: Request<RangeRequest>) -> RpcResult<RangeResponse> {
        respond(&request, validate::range)
    }

    async fn put(&self, request: Request<PutRequest>) -> RpcResult<PutResponse> {
        respond(&request, |put| validate::put(put, &self.0))
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> RpcResult<DeleteRangeResponse> {
        respond(&request, |delete| validate::delete_range(delete, &self.0))
    }

    async fn txn(&self, request: Request<TxnRequest>) -> RpcResult<TxnResponse> {
        let max = TXN_OPS_FACTOR * self.0.max_txn_ops;
        assert!(count_ops(request.get_ref()) <= max, "uncounted");
        respond(&request, |txn| validate::txn(txn, &self.0))
    }

    async fn range_stream(&self, _: Request<RangeRequest>) -> RpcResult<RangeStream> {
        panic!("streaming call took the fast path")
    }

    async fn compact(&self, _: Request<CompactionRequest>) -> RpcResult<CompactionResponse> {
        panic!("root-only call took the fast path")
    }
}
