//! The outer layer of the KV service, which admits, executes and charges each request. Shared by
//! the gRPC router, the fast path, the gateway, locks and elections.

use std::sync::Arc;

use futures::{StreamExt, stream};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status, async_trait, metadata::MetadataMap};

use crate::{
    grpc::{
        admission::{CallAdmission, charged, tell},
        kv::{Messages, large_response},
        stats::Told,
        status, validate,
    },
    mvcc::txn::is_read_only,
    node::{Charge, Error, Method, Permit, Priced, uncancelled},
};
use base::{
    proto::etcdserverpb::{
        CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
        PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
        kv_server::Kv, request_op,
    },
    rate_limit::cost::{self, Item, Units},
};

type Outcome<A> = Result<Response<A>, Status>;

#[derive(Clone)]
pub(crate) struct AdmittedKv {
    pub(crate) kv: Arc<Told>,
    pub(crate) calls: CallAdmission,
}

#[async_trait]
impl Kv for AdmittedKv {
    type RangeStreamStream = Messages;

    async fn range(&self, request: Request<RangeRequest>) -> Outcome<RangeResponse> {
        let permit = self.calls.admit(&request, Ok(())).await?;
        // Hot RPCs box their rate-limited path, because the whole future is copied when an RPC
        // starts.
        if permit.charge.is_none() {
            return self.kv.range(request).await;
        }
        let items = priced(&permit, &request, |range, response: &Response<RangeResponse>| {
            vec![Item::of_range(range, Some(response.get_ref())), lacking(range, response, 0)]
        });
        Box::pin(charged(permit, |_| self.kv.range(request), items)).await
    }

    /// Charges each message before reading the next. The total cost is not known when the headers
    /// are sent, so it goes in the trailers.
    async fn range_stream(&self, request: Request<RangeRequest>) -> Outcome<Messages> {
        let permit = self.calls.admit(&request, Ok(())).await?;
        let (range, call) = (request.get_ref().clone(), self.kv.kv.range_stream(request));
        let Some(mut charge) = permit.charge else { return call.await };
        charge.count_as(Method::RangeStream);
        let response = charge.meter().around(call).await.inspect_err(|_| _ = charge.pay(&[]))?;
        Ok(response.map(|messages| {
            let paying = PaidStream { messages, charge, range, paid: Units::default() };
            stream::unfold(Some(paying), async |paying| Some(paying?.next().await)).boxed()
        }))
    }

    async fn put(&self, request: Request<PutRequest>) -> Outcome<PutResponse> {
        let validity = validate::put(request.get_ref(), &self.kv.settings);
        let permit = self.calls.admit(&request, validity).await?;
        if permit.charge.is_none() {
            return self.kv.put(&permit, request).await;
        }
        let items = priced(&permit, &request, |put, response: &Response<PutResponse>| {
            vec![Item::of_put(put, &[], Some(response.get_ref()))]
        });
        let call = |permit| async move { self.kv.put(&permit, request).await };
        Box::pin(charged(permit, call, items)).await
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Outcome<DeleteRangeResponse> {
        let validity = validate::delete_range(request.get_ref(), &self.kv.settings);
        let permit = self.calls.admit(&request, validity).await?;
        let items =
            priced(&permit, &request, |delete, response: &Response<DeleteRangeResponse>| {
                vec![Item::of_delete(delete, Some(response.get_ref()))]
            });
        let (kv, must_settle) = (self.kv.clone(), must_settle(&permit, request.get_ref()));
        let call = |permit| async move { kv.delete_range(&permit, request).await };
        match must_settle {
            true => uncancelled(Box::pin(charged(permit, call, items))).await,
            false => charged(permit, call, items).await,
        }
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Outcome<TxnResponse> {
        let permit = self.admit_txn(&request).await?;
        if must_settle(&permit, request.get_ref()) && !is_read_only(request.get_ref()) {
            let own = self.clone();
            return uncancelled(Box::pin(async move { own.run_txn(permit, request).await })).await;
        }
        self.run_txn(permit, request).await
    }

    async fn compact(&self, request: Request<CompactionRequest>) -> Outcome<CompactionResponse> {
        let validity = validate::compact(request.get_ref(), &self.kv.settings);
        let permit = self.calls.admit(&request, validity).await?;
        let call = |permit| async move { self.kv.compact(&permit, request).await };
        charged(permit, call, |_| Vec::new()).await
    }
}

impl AdmittedKv {
    /// The admission phase of [`Kv::txn`]. Has no effect on the store.
    pub(crate) async fn admit_txn(&self, request: &Request<TxnRequest>) -> Result<Permit, Status> {
        let (txn, settings) = (request.get_ref(), &self.kv.settings);
        let size = |()| if is_read_only(txn) { Ok(()) } else { validate::size(txn, settings) };
        self.calls.admit(request, validate::txn(txn, settings).and_then(size)).await
    }

    /// The execution phase of [`Kv::txn`].
    pub(crate) async fn run_txn(
        &self,
        permit: Permit,
        request: Request<TxnRequest>,
    ) -> Outcome<TxnResponse> {
        if permit.charge.is_none() {
            return self.kv.txn(&permit, request).await;
        }
        let items = priced(&permit, &request, |txn, response: &Response<TxnResponse>| {
            let mut items = cost::txn(txn, Some(response.get_ref()));
            let branch = if response.get_ref().succeeded { &txn.success } else { &txn.failure };
            for (at, operation) in branch.iter().enumerate() {
                if let Some(request_op::Request::RequestRange(range)) = &operation.request {
                    items.push(lacking(range, response, at));
                }
            }
            items
        });
        let call = |permit| async move { self.kv.txn(&permit, request).await };
        Box::pin(charged(permit, call, items)).await
    }
}

/// Returns whether a command may cost far more than its advance. It is applied even if the client
/// disconnects, so settlement must survive cancellation.
fn must_settle(permit: &Permit, command: &impl Priced) -> bool {
    permit.charge.is_some() && !command.is_short()
}

/// Returns a function that computes the nominal cost. Clones the request only if it is charged.
fn priced<Q: Clone, A>(
    permit: &Permit,
    request: &Request<Q>,
    items: fn(&Q, &Response<A>) -> Vec<Item>,
) -> impl FnOnce(&Response<A>) -> Vec<Item> + use<Q, A> {
    let kept = permit.charge.as_ref().map(|_| Box::new(request.get_ref().clone()));
    move |response| kept.map(|request| items(&request, response)).unwrap_or_default()
}

/// Returns the cost of the keys of range `pos` that are read only while the response is sent.
fn lacking<A>(range: &RangeRequest, response: &Response<A>, at: usize) -> Item {
    let (keys, bytes) = large_response::missing_with_bytes(response, at);
    Item::new(&range.key, &range.range_end, cost::listed(range.serializable, keys, bytes))
}

/// A RangeStream that is charged message by message.
struct PaidStream {
    messages: Messages,
    charge: Box<Charge>,
    range: RangeRequest,
    paid: Units,
}

impl PaidStream {
    /// Returns the next message, and the stream unless it has ended.
    async fn next(mut self) -> (Result<RangeStreamResponse, Status>, Option<PaidStream>) {
        let Some(message) = self.charge.meter().around(self.messages.next()).await else {
            let mut trailers = MetadataMap::new();
            tell(self.paid, &mut trailers);
            return (Err(status::done(trailers)), None);
        };
        let Ok(RangeStreamResponse { range_response: Some(part) }) = &message else {
            return (message, Some(self));
        };
        // Only the last message has a header.
        if part.header.is_some() {
            self.paid += self.charge.pay(&[Item::of_range(&self.range, Some(part))]);
            return (message, Some(self));
        }
        let units = cost::keys(self.range.serializable, &part.kvs);
        self.paid += self.charge.pay(&[Item::new(&self.range.key, &self.range.range_end, units)]);
        // Spawn a task: a stream is polled only while its client reads, so it could block the
        // queue.
        let waiting = tokio::spawn(async move {
            self.charge.go_on().await;
            self
        });
        match AbortOnDropHandle::new(waiting).await {
            Ok(stream) => (message, Some(stream)),
            Err(_) => (Err(Error::Stopped.into()), None),
        }
    }
}
