//! A client within this server: it sends the requests that locks and elections make to the other
//! services, in the name of their caller.

use std::sync::Arc;

use bytes::Bytes;
use tokio_util::task::TaskTracker;
use tonic::{Extensions, Request, Status, metadata::MetadataMap};

use crate::{
    grpc::{kv::Kv, lease::Lease},
    node::{WatchHub, WatchSession},
};
use base::proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest, RangeRequest, RangeResponse,
    ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest, kv_server::Kv as _,
    lease_server::Lease as _,
};

/// The services that a client within this server can use. Clones share them.
#[derive(Clone)]
pub(crate) struct Services(Arc<Shared>);

struct Shared {
    kv: Kv,
    lease: Lease,
    hub: WatchHub,
    last: TaskTracker,
}

impl Services {
    /// The member waits for `last` before it stops.
    pub(crate) fn new(kv: Kv, lease: Lease, hub: WatchHub, last: TaskTracker) -> Services {
        Services(Arc::new(Shared { kv, lease, hub, last }))
    }

    /// A client with the rights of the request's caller.
    pub(crate) fn client<T>(&self, request: &Request<T>) -> Client {
        Client {
            services: self.clone(),
            metadata: request.metadata().clone(),
            extensions: request.extensions().clone(),
        }
    }
}

/// Sends requests in a caller's name. They are checked and counted, and their headers filled in, as
/// if they came from outside.
#[derive(Clone)]
pub(crate) struct Client {
    services: Services,
    metadata: MetadataMap,
    extensions: Extensions,
}

impl Client {
    /// Does the rest of the work after a call has ended, even when the member stops.
    pub(crate) fn finish(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.services.0.last.spawn(work);
    }

    pub(crate) async fn range(&self, range: RangeRequest) -> Result<RangeResponse, Status> {
        // It watches only here.
        self.services.0.kv.passage.check_here(&range)?;
        Ok(self.services.0.kv.range(self.request(range)).await?.into_inner())
    }

    pub(crate) async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse, Status> {
        self.services.0.kv.passage.check_here(&txn)?;
        Ok(self.services.0.kv.txn(self.request(txn)).await?.into_inner())
    }

    pub(crate) async fn delete(&self, key: Bytes) -> Result<DeleteRangeResponse, Status> {
        let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
        Ok(self.services.0.kv.delete_range(self.request(delete)).await?.into_inner())
    }

    /// Returns the id of a new lease.
    pub(crate) async fn grant(&self, ttl_secs: i64) -> Result<i64, Status> {
        let grant = LeaseGrantRequest { ttl: ttl_secs, id: 0 };
        Ok(self.services.0.lease.lease_grant(self.request(grant)).await?.into_inner().id)
    }

    pub(crate) fn watch(&self, create: WatchCreateRequest) -> WatchSession {
        self.services.0.hub.watch(create)
    }

    /// Fills in a header, except for its revision.
    pub(crate) fn fill(&self, header: &mut Option<ResponseHeader>) {
        self.services.0.kv.header.fill(header);
    }

    fn request<T>(&self, message: T) -> Request<T> {
        Request::from_parts(self.metadata.clone(), self.extensions.clone(), message)
    }
}
