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
    grpc::{admission::tell, admitted_kv::AdmittedKv, kv::Kv, lease::Lease},
    node::{Node, Permit, WatchHub, WatchSession},
};
use base::{
    proto::etcdserverpb::{
        DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest, RangeRequest, RangeResponse,
        ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest, kv_server::Kv as _,
        lease_server::Lease as _,
    },
    rate_limit::cost::Units,
};

type AdmittedTxn = (Permit, Request<TxnRequest>);

/// The services that a client within this server can use. Clones share them.
#[derive(Clone)]
pub(crate) struct Services(Arc<Shared>);

struct Shared {
    kv: AdmittedKv,
    lease: Lease,
    hub: WatchHub,
    last: TaskTracker,
}

impl Services {
    /// The member waits for `last` before it stops.
    pub(crate) fn new(kv: AdmittedKv, lease: Lease, node: &Node, last: TaskTracker) -> Services {
        Services(Arc::new(Shared { kv, lease, hub: node.watch.clone(), last }))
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

/// Sends requests in a caller's name. They are admitted and paid for, and their headers filled in,
/// as if they came from outside.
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
        self.kv().passage.check_here(&range)?;
        Ok(self.received(self.services.0.kv.range(self.request(range)).await?))
    }

    pub(crate) async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse, Status> {
        self.run(self.admit(txn).await?).await
    }

    /// The first half of [`Client::txn`], which may be given up without any effect.
    pub(crate) async fn admit(&self, txn: TxnRequest) -> Result<AdmittedTxn, Status> {
        self.kv().passage.check_here(&txn)?;
        let request = self.request(txn);
        Ok((self.services.0.kv.admit_txn(&request).await?, request))
    }

    /// The second half.
    pub(crate) async fn run(&self, (permit, request): AdmittedTxn) -> Result<TxnResponse, Status> {
        Ok(self.received(Box::pin(self.services.0.kv.run_txn(permit, request)).await?))
    }

    pub(crate) async fn delete(&self, key: Bytes) -> Result<DeleteRangeResponse, Status> {
        let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
        Ok(self.received(self.services.0.kv.delete_range(self.request(delete)).await?))
    }

    /// Returns the id of a new lease.
    pub(crate) async fn grant(&self, ttl_secs: i64) -> Result<i64, Status> {
        let grant = LeaseGrantRequest { ttl: ttl_secs, id: 0 };
        Ok(self.received(self.services.0.lease.lease_grant(self.request(grant)).await?).id)
    }

    pub(crate) fn watch(&self, create: WatchCreateRequest) -> WatchSession {
        self.services.0.hub.watch(create)
    }

    /// Fills in a header, except for its revision.
    pub(crate) fn fill(&self, header: &mut Option<ResponseHeader>) {
        self.kv().header.fill(header);
    }

    /// The answer to the caller, with the price of all its requests if those are priced.
    pub(crate) fn answer<A>(&self, message: A) -> Response<A> {
        let mut answer = Response::new(message);
        if self.services.0.kv.calls.admission.has_budgets() {
            tell(Units(self.spent.load(Ordering::Relaxed)), answer.metadata_mut());
        }
        answer
    }

    /// Adds the price of a response to that of the call.
    fn received<A>(&self, response: Response<A>) -> A {
        let price = response.extensions().get::<Units>().copied().unwrap_or_default();
        self.spent.fetch_add(price.0, Ordering::Relaxed);
        response.into_inner()
    }

    fn kv(&self) -> &Kv {
        &self.services.0.kv.kv.kv
    }

    fn request<T>(&self, message: T) -> Request<T> {
        Request::from_parts(self.metadata.clone(), self.extensions.clone(), message)
    }
}
