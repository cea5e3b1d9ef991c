//! The KV service, which the gRPC router, the fast path, the gateway, locks and elections share.
//!
//! Each RPC is validated and admitted, then executed and logged, and then charged if a rate limit
//! applies.

mod charging;
pub(crate) mod large_response;
mod point_reads;
mod range_stream;
mod read_memory;
mod read_only;
mod reads;
mod request_log;
mod scan_time;
mod unmigrated_keys;
mod write_memory;

use std::pin::pin;

use prost::Message;
use tonic::{Request, Response, Status};

use self::{
    charging::{cost_fn, must_settle},
    write_memory::WriteCost,
};
use crate::grpc::{
    RpcResult,
    admission::{CallAdmission, run_charged},
    consistency::ReadPolicy,
    header::Header,
    offload,
    readiness::Readiness,
    validate,
};
use crate::memory::CallMemory;
use orrery_member::{Permit, RequestRouter};
use orrery_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse, kv_server,
};
use orrery_requests::{Method, Reader, observe, uncancelled};
use orrery_settings::Settings;
use orrery_tables::mvcc::txn::{is_read_only, is_serializable};
use orrery_types::Revision;

pub(crate) use point_reads::PointReads;
pub use range_stream::RangeStream;

#[derive(Clone)]
pub(crate) struct Kv {
    pub(crate) calls: CallAdmission,
    pub(crate) router: RequestRouter,
    pub(crate) reader: Reader,
    pub(crate) point_reads: PointReads,
    pub(crate) readiness: Readiness,
    pub(crate) header: Header,
    pub(crate) policy: ReadPolicy,
    pub(crate) settings: Settings,
}

// Frequent RPCs box their rate-limited path, because the whole future is copied when an RPC starts.
impl kv_server::Kv for Kv {
    type RangeStreamStream = RangeStream;

    async fn range(&self, request: Request<RangeRequest>) -> RpcResult<RangeResponse> {
        let permit = self.calls.admit(&request, Ok(())).await?;
        if permit.charge.is_none() {
            return self.execute_range(request).await;
        }
        let cost = cost_fn(&permit, &request, charging::range);
        Box::pin(run_charged(permit, |_| self.execute_range(request), cost)).await
    }

    async fn range_stream(&self, request: Request<RangeRequest>) -> RpcResult<RangeStream> {
        let permit = self.calls.admit(&request, Ok(())).await?;
        let range = request.get_ref().clone();
        let call = self.read_range_stream(request);
        let Some(mut charge) = permit.charge else { return call.await };
        charge.count_as(Method::RangeStream);
        let response = charge.meter().scope(call).await.inspect_err(|_| _ = charge.pay(&[]))?;
        Ok(response.map(|messages| charging::stream(messages, charge, range)))
    }

    async fn put(&self, request: Request<PutRequest>) -> RpcResult<PutResponse> {
        let validity = validate::put(request.get_ref(), &self.settings);
        let permit = self.calls.admit(&request, validity).await?;
        if permit.charge.is_none() {
            return self.execute_put(permit, request).await;
        }
        let cost = cost_fn(&permit, &request, charging::put);
        Box::pin(run_charged(permit, |permit| self.execute_put(permit, request), cost)).await
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> RpcResult<DeleteRangeResponse> {
        let validity = validate::delete_range(request.get_ref(), &self.settings);
        let permit = self.calls.admit(&request, validity).await?;
        let cost = cost_fn(&permit, &request, charging::delete);
        if !must_settle(&permit, request.get_ref()) {
            return run_charged(permit, |permit| self.execute_delete(permit, request), cost).await;
        }
        let this = self.clone();
        let call = |permit| async move { this.execute_delete(permit, request).await };
        uncancelled(Box::pin(run_charged(permit, call, cost))).await
    }

    async fn txn(&self, request: Request<TxnRequest>) -> RpcResult<TxnResponse> {
        let permit = self.admit_txn(&request).await?;
        if must_settle(&permit, request.get_ref()) && !is_read_only(request.get_ref()) {
            let this = self.clone();
            return uncancelled(Box::pin(async move { this.run_txn(permit, request).await })).await;
        }
        self.run_txn(permit, request).await
    }

    async fn compact(&self, request: Request<CompactionRequest>) -> RpcResult<CompactionResponse> {
        let validity = validate::compact(request.get_ref(), &self.settings);
        let permit = self.calls.admit(&request, validity).await?;
        run_charged(permit, |permit| self.execute_compact(permit, request), |_| Vec::new()).await
    }
}

impl Kv {
    /// The admission of a transaction. Has no effect on the store.
    pub(crate) async fn admit_txn(&self, request: &Request<TxnRequest>) -> Result<Permit, Status> {
        let txn = request.get_ref();
        let mut validity = validate::txn(txn, &self.settings);
        if validity.is_ok() && !is_read_only(txn) {
            validity = validate::size(txn, &self.settings);
        }
        self.calls.admit(request, validity).await
    }

    /// Executes and charges an admitted transaction.
    pub(crate) async fn run_txn(
        &self,
        permit: Permit,
        request: Request<TxnRequest>,
    ) -> RpcResult<TxnResponse> {
        if permit.charge.is_none() {
            return self.execute_txn(permit, request).await;
        }
        let cost = cost_fn(&permit, &request, charging::txn);
        Box::pin(run_charged(permit, |permit| self.execute_txn(permit, request), cost)).await
    }

    async fn execute_range(&self, request: Request<RangeRequest>) -> RpcResult<RangeResponse> {
        let log = request_log::start(&request, &self.settings);
        observe(pin!(self.read_range(request)), log).await
    }

    async fn execute_put(
        &self,
        permit: Permit,
        request: Request<PutRequest>,
    ) -> RpcResult<PutResponse> {
        let log = request_log::start(&request, &self.settings);
        let memory = request.get_ref().prev_kv.then(|| CallMemory::of(request.extensions()));
        let put = request.into_inner();
        let write = pin!(async {
            if let Some(memory) = memory {
                self.reserve(&memory, WriteCost::of_put(&put)).await?;
            }
            let mut response = self.router.propose(&permit, put).await?;
            self.header.fill(&mut response.header);
            Ok(Response::new(response))
        });
        observe(write, log).await
    }

    async fn execute_delete(
        &self,
        permit: Permit,
        request: Request<DeleteRangeRequest>,
    ) -> RpcResult<DeleteRangeResponse> {
        let log = request_log::start(&request, &self.settings);
        let memory = CallMemory::of(request.extensions());
        let delete = request.into_inner();
        let write = pin!(async {
            let _scans = self.reserve(&memory, WriteCost::of_delete(&delete)).await?;
            let mut response = self.router.propose(&permit, delete).await?;
            self.header.fill(&mut response.header);
            memory.reserve_at_most(2 * response.encoded_len());
            Ok(offload::respond(response))
        });
        observe(write, log).await
    }

    async fn execute_txn(
        &self,
        permit: Permit,
        request: Request<TxnRequest>,
    ) -> RpcResult<TxnResponse> {
        let log = request_log::start(&request, &self.settings);
        let call = pin!(async {
            if let Some(serializable) = is_serializable(request.get_ref()) {
                return self.read_txn(request, serializable).await;
            }
            // A transaction that may write goes through the log, so no consistency level applies.
            let memory = CallMemory::of(request.extensions());
            let txn = request.into_inner();
            let _scans = self.reserve(&memory, WriteCost::of_txn(&txn)).await?;
            let mut response = self.router.propose(&permit, txn).await?;
            self.header.fill(&mut response.header);
            memory.reserve_at_most(2 * response.encoded_len());
            Ok(offload::respond(response))
        });
        observe(call, log).await
    }

    async fn execute_compact(
        &self,
        permit: Permit,
        request: Request<CompactionRequest>,
    ) -> RpcResult<CompactionResponse> {
        let log = request_log::start(&request, &self.settings);
        let compact = request.into_inner();
        let write = pin!(async {
            let revision = self.router.propose(&permit, compact).await?;
            if compact.physical && !self.router.has_prefix() {
                let compacted = Revision::from_wire(compact.revision).unwrap_or(Revision::ZERO);
                self.reader.wait_compacted(compacted).await?;
            }
            Ok(Response::new(CompactionResponse { header: self.header.at(revision) }))
        });
        observe(write, log).await
    }
}

#[cfg(test)]
mod tests;
