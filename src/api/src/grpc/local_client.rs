//! An in-process client, through which locks and elections call the KV, Lease and Watch services on
//! behalf of their caller.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use tokio_util::task::{TaskTracker, task_tracker::TaskTrackerToken};
use tonic::{Extensions, Request, Response, Status, metadata::MetadataMap};

use crate::{
    grpc::{admission::set_cost, kv::Kv, lease::Lease, status},
    memory::CallMemory,
};
use orrery_member::{Node, Permit};
use orrery_memory::Refusal;
use orrery_proto::{
    etcdserverpb::{
        DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest, RangeRequest, RangeResponse,
        ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest, kv_server::Kv as _,
        lease_server::Lease as _,
    },
    rate_limit::cost::Units,
};
use orrery_requests::{WatchHub, WatchSession};
use orrery_types::KeyRange;

type AdmittedTxn = (Permit, Request<TxnRequest>);

/// The services available to in-process clients. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Services(Arc<Inner>);

struct Inner {
    kv: Kv,
    lease: Lease,
    hub: WatchHub,
    cleanup: TaskTracker,
}

impl Services {
    /// Shutdown waits for the tasks in `cleanup`.
    pub(crate) fn new(kv: Kv, lease: Lease, node: &Node, cleanup: TaskTracker) -> Services {
        Services(Arc::new(Inner { kv, lease, hub: node.watch.clone(), cleanup }))
    }

    /// Returns a client with the credentials of `request`.
    pub(crate) fn client<T>(&self, request: &Request<T>) -> Client {
        Client {
            services: self.clone(),
            metadata: request.metadata().clone(),
            extensions: request.extensions().clone(),
            spent: Arc::default(),
        }
    }
}

/// Sends requests on behalf of a caller. Admission, charging and response headers work as for
/// external requests.
#[derive(Clone)]
pub(crate) struct Client {
    services: Services,
    metadata: MetadataMap,
    extensions: Extensions,
    /// Total cost of the requests so far, as [`Units`].
    spent: Arc<AtomicU64>,
}

impl Client {
    /// Makes shutdown wait until the result is dropped.
    pub(crate) fn delay_shutdown(&self) -> TaskTrackerToken {
        self.services.0.cleanup.token()
    }

    /// Spawns cleanup work that outlives the RPC. Shutdown waits for it.
    pub(crate) fn spawn_cleanup(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.services.0.cleanup.spawn(work);
    }

    pub(crate) async fn range(&self, range: RangeRequest) -> Result<RangeResponse, Status> {
        // This client's watches are local, so the keys must be local too.
        self.kv().router.check_local(&range)?;
        loop {
            match self.kv().range(self.request(range.clone())).await {
                // A waiter must not lose its place in the queue. Each attempt has waited for memory.
                Err(error)
                    if status::refusal(&error) == Some(Refusal::Busy)
                        && self.memory().is_lasting() => {}
                response => return Ok(self.record(response?)),
            }
        }
    }

    pub(crate) async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse, Status> {
        self.run(self.admit(txn).await?).await
    }

    /// The admission phase of [`Client::txn`]. Cancelling it has no effect.
    pub(crate) async fn admit(&self, txn: TxnRequest) -> Result<AdmittedTxn, Status> {
        self.kv().router.check_local(&txn)?;
        let request = self.request(txn);
        Ok((self.kv().admit_txn(&request).await?, request))
    }

    /// The execution phase of [`Client::txn`].
    pub(crate) async fn run(&self, (permit, request): AdmittedTxn) -> Result<TxnResponse, Status> {
        Ok(self.record(Box::pin(self.kv().run_txn(permit, request)).await?))
    }

    pub(crate) async fn delete(&self, key: Bytes) -> Result<DeleteRangeResponse, Status> {
        let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
        Ok(self.record(self.kv().delete_range(self.request(delete)).await?))
    }

    /// Grants a lease and returns its id.
    pub(crate) async fn grant(&self, ttl_secs: i64) -> Result<i64, Status> {
        let grant = LeaseGrantRequest { ttl: ttl_secs, id: 0 };
        Ok(self.record(self.services.0.lease.lease_grant(self.request(grant)).await?).id)
    }

    pub(crate) fn watch(&self, create: WatchCreateRequest) -> WatchSession {
        self.services.0.hub.watch(create)
    }

    /// Authenticates the caller for a stream.
    pub(crate) async fn read_access(
        &self,
    ) -> Result<orrery_requests::ReadAccess, orrery_requests::Error> {
        self.kv().calls.admission.read_access(&super::credentials::extract(&self.request(()))).await
    }

    /// Tells the audit log that the caller observes `keys`, until the result is dropped.
    pub(crate) async fn note_observer(
        &self,
        keys: &KeyRange,
    ) -> Option<orrery_requests::AuditedWatch> {
        let creds = super::credentials::extract(&self.request(()));
        self.kv().calls.admission.note_watch(&creds, "Observe", keys).await
    }

    /// Returns the memory of the caller's call.
    pub(crate) fn memory(&self) -> CallMemory {
        CallMemory::of(&self.extensions)
    }

    /// Fills in a header, except for its revision.
    pub(crate) fn fill_header(&self, header: &mut Option<ResponseHeader>) {
        self.kv().header.fill(header);
    }

    /// Builds the caller's response, including the total cost if rate limiting is enabled.
    pub(crate) fn respond<A>(&self, message: A) -> Response<A> {
        let mut response = Response::new(message);
        if self.kv().calls.admission.has_rate_limits() {
            set_cost(Units(self.spent.load(Ordering::Relaxed)), response.metadata_mut());
        }
        response
    }

    /// Adds the cost of `response` to the total, and unwraps it.
    fn record<A>(&self, response: Response<A>) -> A {
        let cost = response.extensions().get::<Units>().copied().unwrap_or_default();
        self.spent.fetch_add(cost.0, Ordering::Relaxed);
        response.into_inner()
    }

    fn kv(&self) -> &Kv {
        &self.services.0.kv
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut extensions = self.extensions.clone();
        // What this request reserves must end with it, although the caller may go on waiting.
        extensions.insert(CallMemory::unopened(self.memory().share()));
        Request::from_parts(self.metadata.clone(), extensions, message)
    }
}
