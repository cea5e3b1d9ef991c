//! The outer layer of the KV service, which admits, executes and charges each request. Shared by
//! the gRPC router, the fast path, the gateway, locks and elections.

use std::sync::Arc;

use futures::{StreamExt, stream};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status, metadata::MetadataMap};

use crate::grpc::{
    RpcResult,
    admission::{CallAdmission, run_charged, set_cost},
    kv::{RangeStream, large_response},
    stats::LoggedKv,
    status, validate,
};
use orrery_member::Permit;
use orrery_proto::{
    etcdserverpb::{
        CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
        PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
        kv_server::Kv, request_op,
    },
    rate_limit::cost::{self, OpCost, Units},
};
use orrery_requests::{Charge, Error, Method, RequestCost, uncancelled};
use orrery_tables::mvcc::txn::is_read_only;

#[derive(Clone)]
pub(crate) struct AdmittedKv {
    pub(crate) inner: Arc<LoggedKv>,
    pub(crate) calls: CallAdmission,
}

impl Kv for AdmittedKv {
    type RangeStreamStream = RangeStream;

    async fn range(&self, request: Request<RangeRequest>) -> RpcResult<RangeResponse> {
        let permit = self.calls.admit(&request, Ok(())).await?;
        // Hot RPCs box their rate-limited path, because the whole future is copied when an RPC
        // starts.
        if permit.charge.is_none() {
            return self.inner.range(request).await;
        }
        let items = cost_fn(&permit, &request, |range, response: &Response<RangeResponse>| {
            vec![OpCost::for_range(range, Some(response.get_ref())), paged_cost(range, response, 0)]
        });
        Box::pin(run_charged(permit, |_| self.inner.range(request), items)).await
    }

    /// Charges each message before reading the next. The total cost is not known when the headers
    /// are sent, so it goes in the trailers.
    async fn range_stream(&self, request: Request<RangeRequest>) -> RpcResult<RangeStream> {
        let permit = self.calls.admit(&request, Ok(())).await?;
        let (range, call) = (request.get_ref().clone(), self.inner.kv.range_stream(request));
        let Some(mut charge) = permit.charge else { return call.await };
        charge.count_as(Method::RangeStream);
        let response = charge.meter().scope(call).await.inspect_err(|_| _ = charge.pay(&[]))?;
        Ok(response.map(|messages| {
            let state = ChargedStream { messages, charge, range, paid: Units::default() };
            stream::unfold(Some(state), async |state| Some(state?.next().await)).boxed()
        }))
    }

    async fn put(&self, request: Request<PutRequest>) -> RpcResult<PutResponse> {
        let validity = validate::put(request.get_ref(), &self.inner.settings);
        let permit = self.calls.admit(&request, validity).await?;
        if permit.charge.is_none() {
            return self.inner.put(&permit, request).await;
        }
        let items = cost_fn(&permit, &request, |put, response: &Response<PutResponse>| {
            vec![OpCost::for_put(put, &[], Some(response.get_ref()))]
        });
        let call = |permit| async move { self.inner.put(&permit, request).await };
        Box::pin(run_charged(permit, call, items)).await
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> RpcResult<DeleteRangeResponse> {
        let validity = validate::delete_range(request.get_ref(), &self.inner.settings);
        let permit = self.calls.admit(&request, validity).await?;
        let items =
            cost_fn(&permit, &request, |delete, response: &Response<DeleteRangeResponse>| {
                vec![OpCost::for_delete(delete, Some(response.get_ref()))]
            });
        let (kv, must_settle) = (self.inner.clone(), must_settle(&permit, request.get_ref()));
        let call = |permit| async move { kv.delete_range(&permit, request).await };
        match must_settle {
            true => uncancelled(Box::pin(run_charged(permit, call, items))).await,
            false => run_charged(permit, call, items).await,
        }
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
        let validity = validate::compact(request.get_ref(), &self.inner.settings);
        let permit = self.calls.admit(&request, validity).await?;
        let call = |permit| async move { self.inner.compact(&permit, request).await };
        run_charged(permit, call, |_| Vec::new()).await
    }
}

impl AdmittedKv {
    /// The admission phase of [`Kv::txn`]. Has no effect on the store.
    pub(crate) async fn admit_txn(&self, request: &Request<TxnRequest>) -> Result<Permit, Status> {
        let (txn, settings) = (request.get_ref(), &self.inner.settings);
        let size = |()| if is_read_only(txn) { Ok(()) } else { validate::size(txn, settings) };
        self.calls.admit(request, validate::txn(txn, settings).and_then(size)).await
    }

    /// The execution phase of [`Kv::txn`].
    pub(crate) async fn run_txn(
        &self,
        permit: Permit,
        request: Request<TxnRequest>,
    ) -> RpcResult<TxnResponse> {
        if permit.charge.is_none() {
            return self.inner.txn(&permit, request).await;
        }
        let items = cost_fn(&permit, &request, |txn, response: &Response<TxnResponse>| {
            let mut items = cost::txn(txn, Some(response.get_ref()));
            let branch = if response.get_ref().succeeded { &txn.success } else { &txn.failure };
            for (pos, operation) in branch.iter().enumerate() {
                if let Some(request_op::Request::RequestRange(range)) = &operation.request {
                    items.push(paged_cost(range, response, pos));
                }
            }
            items
        });
        let call = |permit| async move { self.inner.txn(&permit, request).await };
        Box::pin(run_charged(permit, call, items)).await
    }
}

/// Returns whether a command may cost far more than its advance. It is applied even if the client
/// disconnects, so settlement must survive cancellation.
fn must_settle(permit: &Permit, command: &impl RequestCost) -> bool {
    permit.charge.is_some() && !command.is_short()
}

/// Returns a function that computes the base cost. Clones the request only if it is charged.
fn cost_fn<Q: Clone, A>(
    permit: &Permit,
    request: &Request<Q>,
    items: fn(&Q, &Response<A>) -> Vec<OpCost>,
) -> impl FnOnce(&Response<A>) -> Vec<OpCost> + use<Q, A> {
    let copy = permit.charge.as_ref().map(|_| Box::new(request.get_ref().clone()));
    move |response| copy.map(|request| items(&request, response)).unwrap_or_default()
}

/// Returns the cost of the keys of range `pos` that are read only while the response is sent.
fn paged_cost<A>(range: &RangeRequest, response: &Response<A>, pos: usize) -> OpCost {
    let (keys, bytes) = large_response::deferred_size(response, pos);
    OpCost::new(&range.key, &range.range_end, cost::listed(range.serializable, keys, bytes))
}

/// A RangeStream that is charged message by message.
struct ChargedStream {
    messages: RangeStream,
    charge: Box<Charge>,
    range: RangeRequest,
    paid: Units,
}

impl ChargedStream {
    /// Returns the next message, and the stream unless it has ended.
    async fn next(mut self) -> (Result<RangeStreamResponse, Status>, Option<ChargedStream>) {
        let Some(message) = self.charge.meter().scope(self.messages.next()).await else {
            let mut trailers = MetadataMap::new();
            set_cost(self.paid, &mut trailers);
            return (Err(status::ok_with(trailers)), None);
        };
        let Ok(RangeStreamResponse { range_response: Some(part) }) = &message else {
            return (message, Some(self));
        };
        // Only the last message has a header.
        if part.header.is_some() {
            self.paid += self.charge.pay(&[OpCost::for_range(&self.range, Some(part))]);
            return (message, Some(self));
        }
        let units = cost::keys(self.range.serializable, &part.kvs);
        self.paid += self.charge.pay(&[OpCost::new(&self.range.key, &self.range.range_end, units)]);
        // Spawn a task: a stream is polled only while its client reads, so it could block the
        // queue.
        let task = tokio::spawn(async move {
            self.charge.throttle().await;
            self
        });
        match AbortOnDropHandle::new(task).await {
            Ok(stream) => (message, Some(stream)),
            Err(_) => (Err(Error::Stopped.into()), None),
        }
    }
}
