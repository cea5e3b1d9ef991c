//! The KV service behind the budgets: a request waits for its tenant's, and is told what it has
//! cost. While there are none, calls pass without a trace.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use futures::{FutureExt, StreamExt, future::BoxFuture, stream};
use prost::Message;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, metadata::MetadataMap};

use crate::{
    grpc::{
        kv::{Messages, is_serializable, parts},
        stats::{self, Told},
        status, who,
    },
    node::{Charge, Error, Method, Payer, Priced, Throughput},
};
use base::{
    proto::etcdserverpb::{
        CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
        PutResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse, WatchResponse,
        kv_server::Kv,
    },
    throughput::price::{self, Units},
};

/// Cosmos DB's header.
const CHARGE: &str = "x-ms-request-charge";

pub(crate) struct Metered {
    pub(crate) kv: Told,
    pub(crate) throughput: Throughput,
    /// Ends the requests that wait, which a stop would otherwise wait for.
    pub(crate) stopping: CancellationToken,
}

type Answer<'a, A> = BoxFuture<'a, Result<Response<A>, Status>>;

/// Written out instead of by `async_trait`, which would box each call once more.
macro_rules! calls {
    ($($call:ident($request:ty) -> $answer:ty: $method:ident, $price:expr;)*) => {$(
        fn $call<'own, 'call>(&'own self, request: Request<$request>) -> Answer<'call, $answer>
        where
            'own: 'call,
        {
            match self.throughput.is_on() {
                true => {
                    self.priced(Method::$method, request, |it| self.kv.$call(it), $price).boxed()
                }
                false => self.kv.$call(request),
            }
        }
    )*};
}

impl Kv for Metered {
    type RangeStreamStream = Messages;

    calls! {
        range(RangeRequest) -> RangeResponse: Range, |range, answer| {
            price::range(range, answer.get_ref()) + lacking(answer, range.serializable, 1)
        };
        put(PutRequest) -> PutResponse: Put, |put, _| price::put(put, &[]);
        delete_range(DeleteRangeRequest) -> DeleteRangeResponse: DeleteRange, |_, answer| {
            price::delete(answer.get_ref())
        };
        txn(TxnRequest) -> TxnResponse: Txn, |txn, answer| {
            let (ranges, is_local) = (answer.get_ref().responses.len(), is_serializable(txn));
            let lacking = lacking(answer, is_local == Some(true), ranges);
            price::txn(txn, Some(answer.get_ref())) + lacking
        };
        compact(CompactionRequest) -> CompactionResponse: Compact, |_, _| price::ONE;
    }

    fn range_stream<'own, 'call>(
        &'own self,
        request: Request<RangeRequest>,
    ) -> Answer<'call, Messages>
    where
        'own: 'call,
    {
        self.streamed(request).boxed()
    }
}

impl Metered {
    async fn admit<Q: Priced>(
        &self,
        method: Method,
        request: &Request<Q>,
    ) -> Result<Option<Charge>, Status> {
        let remote = stats::remote(request.extensions());
        let flow = BuildHasherDefault::<DefaultHasher>::default().hash_one(remote);
        let who = who::of(request);
        let admitted = self.throughput.admit((&who, flow), method, request.get_ref());
        tokio::select! {
            biased;
            admitted = admitted => Ok(admitted?),
            () = self.stopping.cancelled() => Err(Error::Stopped.into()),
        }
    }

    async fn priced<'a, Q: Priced + Clone, A>(
        &'a self,
        method: Method,
        request: Request<Q>,
        call: impl FnOnce(Request<Q>) -> Answer<'a, A>,
        price: fn(&Q, &Response<A>) -> Units,
    ) -> Result<Response<A>, Status> {
        let (charge, asked) = (self.admit(method, &request).await?, request.get_ref().clone());
        let mut answer = call(request).await;
        let price = answer.as_ref().map_or(price::ONE, |answer| price(&asked, answer));
        pay(
            charge,
            price,
            answer.as_mut().map_or_else(Status::metadata_mut, Response::metadata_mut),
        );
        answer
    }

    /// Each message is paid for before the next is read. The headers are gone before the price is
    /// known, so that is in the trailers.
    async fn streamed(&self, request: Request<RangeRequest>) -> Result<Response<Messages>, Status> {
        let (charge, range) =
            (self.admit(Method::RangeStream, &request).await?, request.get_ref().clone());
        let answer = self.kv.range_stream(request).await;
        let Some(mut charge) = charge else { return answer };
        let answer = answer.inspect_err(|_| charge.pay(price::ONE))?;
        type Reading = Option<(Messages, Charge, RangeRequest, Units)>;
        let next = async |reading: Reading| {
            let (mut messages, mut charge, range, mut paid) = reading?;
            let Some(message) = messages.next().await else {
                let mut trailers = MetadataMap::new();
                tell(paid, &mut trailers);
                return Some((Err(status::done(trailers)), None));
            };
            if let Ok(Some(part)) = message.as_ref().map(|it| &it.range_response) {
                // Only the last has a header.
                let price = match part.header {
                    Some(_) => price::range(&range, part),
                    None => price::keys(range.serializable, &part.kvs),
                };
                charge.pay(price);
                paid = paid + price;
                if part.header.is_none() {
                    charge.go_on().await;
                }
            }
            Some((message, Some((messages, charge, range, paid))))
        };
        let begun = |messages| Some((messages, charge, range, Units::default()));
        Ok(answer.map(|messages| stream::unfold(begun(messages), next).boxed()))
    }
}

/// Pays for a call, if it is priced, and says so in its answer.
pub(crate) fn pay(charge: Option<Charge>, price: Units, answer: &mut MetadataMap) {
    let Some(mut charge) = charge else { return };
    charge.pay(price);
    tell(price, answer);
}

pub(crate) fn tell(price: Units, answer: &mut MetadataMap) {
    answer.insert(CHARGE, price.to_string().parse().expect("a number is a value"));
}

/// Events never wait; they are counted for the tenant of the first.
pub(crate) fn count_events(payer: &Payer, response: &WatchResponse) {
    let Some(first) = response.events.first() else { return };
    let key = first.kv.as_ref().map(|kv| &kv.key[..]);
    if let Some(mut charge) = payer.charge(Method::Watch, key) {
        charge.pay(price::events(response.events.iter().map(Message::encoded_len).sum()));
    }
}

/// The price of the keys that a long answer gets only on its way out.
fn lacking<A: Message>(answer: &Response<A>, serializable: bool, ranges: usize) -> Units {
    match (0..ranges).map(|range| parts::missing(answer, range)).sum() {
        0 => Units::default(),
        keys => {
            let bytes = parts::bytes(answer).saturating_sub(answer.get_ref().encoded_len());
            price::listed(serializable, keys, bytes)
        }
    }
}
