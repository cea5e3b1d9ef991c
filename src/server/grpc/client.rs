//! A client within this server: it sends the requests that locks and elections make to the other
//! services, in the name of their caller.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use tokio_util::task::TaskTracker;
use tonic::{Extensions, Request, Response, Status, metadata::MetadataMap};

use crate::{
    grpc::{kv::Kv, lease::Lease, metered, who},
    node::{Method, Node, Throughput, WatchHub, WatchSession},
};
use base::{
    proto::etcdserverpb::{
        DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest, RangeRequest, RangeResponse,
        ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest, kv_server::Kv as _,
        lease_server::Lease as _,
    },
    throughput::price::{self, Units},
};

/// The services that a client within this server can use. Clones share them.
#[derive(Clone)]
pub(crate) struct Services(Arc<Shared>);

struct Shared {
    kv: Kv,
    lease: Lease,
    hub: WatchHub,
    throughput: Throughput,
    last: TaskTracker,
}

impl Services {
    /// The member waits for `last` before it stops.
    pub(crate) fn new(kv: Kv, lease: Lease, node: &Node, last: TaskTracker) -> Services {
        let (hub, throughput) = (node.watch.clone(), node.throughput.clone());
        Services(Arc::new(Shared { kv, lease, hub, throughput, last }))
    }

    /// A client with the rights of the request's caller.
    pub(crate) fn client<T>(&self, request: &Request<T>) -> Client {
        Client {
            services: self.clone(),
            metadata: request.metadata().clone(),
            extensions: request.extensions().clone(),
            spent: Arc::default(),
        }
    }
}

/// Sends requests in a caller's name. They are checked and counted, and their headers filled in, as
/// if they came from outside; but they never wait for a budget.
#[derive(Clone)]
pub(crate) struct Client {
    services: Services,
    metadata: MetadataMap,
    extensions: Extensions,
    /// What its requests have cost, as [`Units`].
    spent: Arc<AtomicU64>,
}

impl Client {
    /// Does the rest of the work after a call has ended, even when the member stops.
    pub(crate) fn finish(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.services.0.last.spawn(work);
    }

    pub(crate) async fn range(&self, range: RangeRequest) -> Result<RangeResponse, Status> {
        // It watches only here.
        self.services.0.kv.passage.check_here(&range)?;
        let answer = self.services.0.kv.range(self.request(range.clone())).await?.into_inner();
        self.pay(Method::Range, &range.key, || price::range(&range, &answer)).await;
        Ok(answer)
    }

    pub(crate) async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse, Status> {
        self.services.0.kv.passage.check_here(&txn)?;
        let answer = self.services.0.kv.txn(self.request(txn.clone())).await?.into_inner();
        let key = txn.compare.first().map_or(&[][..], |compare| &compare.key);
        self.pay(Method::Txn, key, || price::txn(&txn, Some(&answer))).await;
        Ok(answer)
    }

    pub(crate) async fn delete(&self, key: Bytes) -> Result<DeleteRangeResponse, Status> {
        let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
        let answer = self.services.0.kv.delete_range(self.request(delete)).await?.into_inner();
        self.pay(Method::DeleteRange, &key, || price::delete(&answer)).await;
        Ok(answer)
    }

    /// Returns the id of a new lease.
    pub(crate) async fn grant(&self, ttl_secs: i64) -> Result<i64, Status> {
        let grant = LeaseGrantRequest { ttl: ttl_secs, id: 0 };
        let granted = self.services.0.lease.lease_grant(self.request(grant)).await?;
        // That service has counted it.
        self.spent.fetch_add(price::ONE.0, Ordering::Relaxed);
        Ok(granted.into_inner().id)
    }

    pub(crate) fn watch(&self, create: WatchCreateRequest) -> WatchSession {
        self.services.0.hub.watch(create)
    }

    /// Fills in a header, except for its revision.
    pub(crate) fn fill(&self, header: &mut Option<ResponseHeader>) {
        self.services.0.kv.header.fill(header);
    }

    /// The answer to the caller, with the price of all its requests if those are priced.
    pub(crate) fn answer<A>(&self, message: A) -> Response<A> {
        let mut answer = Response::new(message);
        if self.services.0.throughput.is_on() {
            metered::tell(Units(self.spent.load(Ordering::Relaxed)), answer.metadata_mut());
        }
        answer
    }

    async fn pay(&self, method: Method, key: &[u8], price: impl FnOnce() -> Units) {
        let throughput = &self.services.0.throughput;
        if throughput.is_on() {
            let payer = Box::pin(throughput.payer(&who::of(&self.request(())))).await;
            let price = price();
            self.spent.fetch_add(price.0, Ordering::Relaxed);
            payer.charge(method, Some(key)).iter_mut().for_each(|charge| charge.pay(price));
        }
    }

    fn request<T>(&self, message: T) -> Request<T> {
        Request::from_parts(self.metadata.clone(), self.extensions.clone(), message)
    }
}
