//! The costs of KV requests under a rate limit.

use futures::{StreamExt, stream};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status, metadata::MetadataMap};

use super::{RangeStream, large_response};
use crate::grpc::{admission::set_cost, status};
use orrery_member::Permit;
use orrery_proto::{
    etcdserverpb::{
        DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest,
        RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse, request_op,
    },
    rate_limit::cost::{self, OpCost, Units},
};
use orrery_requests::{Charge, Error, RequestCost};

pub(super) fn range(range: &RangeRequest, response: &Response<RangeResponse>) -> Vec<OpCost> {
    vec![OpCost::for_range(range, Some(response.get_ref())), paged_cost(range, response, 0)]
}

pub(super) fn put(put: &PutRequest, response: &Response<PutResponse>) -> Vec<OpCost> {
    vec![OpCost::for_put(put, &[], Some(response.get_ref()))]
}

pub(super) fn delete(
    delete: &DeleteRangeRequest,
    response: &Response<DeleteRangeResponse>,
) -> Vec<OpCost> {
    vec![OpCost::for_delete(delete, Some(response.get_ref()))]
}

pub(super) fn txn(txn: &TxnRequest, response: &Response<TxnResponse>) -> Vec<OpCost> {
    let mut items = cost::txn(txn, Some(response.get_ref()));
    let branch = if response.get_ref().succeeded { &txn.success } else { &txn.failure };
    for (pos, operation) in branch.iter().enumerate() {
        if let Some(request_op::Request::RequestRange(range)) = &operation.request {
            items.push(paged_cost(range, response, pos));
        }
    }
    items
}

/// Charges each of `messages` before the next one is read. The total cost is not known when the
/// headers are sent, so it goes in the trailers.
pub(super) fn stream(
    messages: RangeStream,
    charge: Box<Charge>,
    range: RangeRequest,
) -> RangeStream {
    let state = ChargedStream { messages, charge, range, paid: Units::default() };
    stream::unfold(Some(state), async |state| Some(state?.next().await)).boxed()
}

/// Returns whether a command may cost far more than its advance. It is applied even if the client
/// disconnects, so settlement must survive cancellation.
pub(super) fn must_settle(permit: &Permit, command: &impl RequestCost) -> bool {
    permit.charge.is_some() && !command.is_short()
}

/// Returns a function that computes the base cost. Clones the request only if it is charged.
pub(super) fn cost_fn<Q: Clone, A>(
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
