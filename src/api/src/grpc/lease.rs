//! The Lease service.

mod keep_alive;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream::BoxStream};
use prost::Message;
use tonic::{Request, Response, Status, Streaming};

use crate::grpc::{
    RpcResult,
    admission::{CallAdmission, run_charged},
    credentials,
    header::Header,
    offload::offload,
    refused, validate,
};
use crate::memory::CallMemory;
use orrery_member::Node;
use orrery_member::RequestRouter;
use orrery_proto::{
    etcdserverpb::{
        LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
        LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse,
        LeaseStatus, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, lease_server,
    },
    rate_limit::cost::{self, OpCost},
};
use orrery_requests::{Freshness, PresentedCredentials, Reader};
use orrery_state_machine::Authorizer;
use orrery_tables::auth::Access;
use orrery_telemetry::METRICS;
use orrery_types::LeaseId;

#[derive(Clone)]
pub(crate) struct Lease {
    router: RequestRouter,
    reader: Reader,
    calls: CallAdmission,
    header: Header,
}

impl lease_server::Lease for Lease {
    async fn lease_grant(&self, req: Request<LeaseGrantRequest>) -> RpcResult<LeaseGrantResponse> {
        let permit = self.calls.admit(&req, Ok(())).await?;
        let call = |permit| async move {
            // Validate after admission: in etcd, an alarm takes precedence over an oversized TTL.
            validate::lease_grant(req.get_ref())?;
            let mut response = self.router.propose(&permit, req.into_inner()).await?;
            self.header.fill(&mut response.header);
            Ok(Response::new(response))
        };
        run_charged(permit, call, |_| Vec::new()).await
    }

    async fn lease_revoke(
        &self,
        req: Request<LeaseRevokeRequest>,
    ) -> RpcResult<LeaseRevokeResponse> {
        let permit = self.calls.admit(&req, validate::lease_revoke(req.get_ref())).await?;
        let call = |permit| async move {
            let revision = self.router.propose(&permit, req.into_inner()).await?;
            Ok(Response::new(LeaseRevokeResponse { header: self.header.at(revision) }))
        };
        run_charged(permit, call, |_| Vec::new()).await
    }

    type LeaseKeepAliveStream = BoxStream<'static, Result<LeaseKeepAliveResponse, Status>>;

    async fn lease_keep_alive(
        &self,
        req: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> RpcResult<Self::LeaseKeepAliveStream> {
        let service = self.clone();
        let creds = credentials::extract(&req);
        let on_error = |_: &Status| METRICS.watch.stream_failed("lease-keepalive");
        let renew = move |id| {
            let service = service.clone();
            let creds = creds.clone();
            async move { service.renew(&creds, id).await }
        };
        let share = CallMemory::of(req.extensions()).share().clone();
        let requests = req.into_inner().inspect_err(on_error);
        Ok(Response::new(keep_alive::responses(requests, share, renew).boxed()))
    }

    async fn lease_time_to_live(
        &self,
        req: Request<LeaseTimeToLiveRequest>,
    ) -> RpcResult<LeaseTimeToLiveResponse> {
        let permit = self.calls.admit(&req, Ok(())).await?;
        run_charged(permit, |_| self.time_to_live(req), |r| list_cost(r, r.get_ref().keys.len()))
            .await
    }

    async fn lease_leases(
        &self,
        req: Request<LeaseLeasesRequest>,
    ) -> RpcResult<LeaseLeasesResponse> {
        let permit = self.calls.admit(&req, Ok(())).await?;
        run_charged(permit, |_| self.list(req), |r| list_cost(r, r.get_ref().leases.len())).await
    }
}

/// Returns the cost of a response that lists keys or leases.
fn list_cost(response: &Response<impl Message>, count: usize) -> Vec<OpCost> {
    vec![OpCost::without_keys(cost::listed(false, count, response.get_ref().encoded_len()))]
}

impl Lease {
    pub(crate) fn new(node: &Node, header: Header, calls: CallAdmission) -> Lease {
        Lease { router: node.router.clone(), reader: node.reader.clone(), calls, header }
    }

    async fn time_to_live(
        &self,
        req: Request<LeaseTimeToLiveRequest>,
    ) -> RpcResult<LeaseTimeToLiveResponse> {
        let creds = credentials::extract(&req);
        let memory = CallMemory::of(req.extensions());
        let req = req.into_inner();
        let LeaseTimeToLiveRequest { id, keys: with_keys } = req;
        let (ttl, keys) = match LeaseId::from_wire(id) {
            Some(id) => {
                let ttl = self.router.time_to_live(id).await?;
                (ttl, if with_keys { self.keys(&creds, &memory, id).await? } else { Vec::new() })
            }
            None => (None, Vec::new()),
        };
        let header = self.header.latest().await?;
        let response = match ttl {
            Some(ttl) => LeaseTimeToLiveResponse {
                header,
                id,
                ttl: ttl.remaining_secs,
                granted_ttl: ttl.granted_secs,
                keys,
            },
            None => LeaseTimeToLiveResponse { header, id, ttl: -1, ..Default::default() },
        };
        Ok(Response::new(response))
    }

    async fn list(&self, req: Request<LeaseLeasesRequest>) -> RpcResult<LeaseLeasesResponse> {
        let creds = credentials::extract(&req);
        let (view, ids) = self.router.leases().await?;
        let check = |authz: Authorizer<'_>| {
            authz.user()?;
            ids.iter().try_for_each(|id| authz.lease_keys(id.get(), Access::Read))
        };
        self.calls.admission.check(&creds, &view, check).await?;
        let leases = ids.into_iter().map(|id| LeaseStatus { id: id.get() }).collect();
        let header = self.header.latest().await?;
        Ok(Response::new(LeaseLeasesResponse { header, leases }))
    }

    /// Returns the keys attached to a lease, if the caller may read all of them.
    async fn keys(
        &self,
        creds: &PresentedCredentials,
        memory: &CallMemory,
        id: LeaseId,
    ) -> Result<Vec<Bytes>, Status> {
        let read = self.reader.read_view(Freshness::Linearizable, None).await?;
        let view = self.router.refresh(read, Freshness::Linearizable).await?.view;
        let unmigrated = self.router.migration.unmigrated_lease_keys(id).await?;
        let check = |authz: Authorizer<'_>| {
            authz.lease_keys(id.get(), Access::Read)?;
            unmigrated.iter().try_for_each(|key| authz.keys(Access::Read, key, &Bytes::new()))
        };
        self.calls.admission.check(creds, &view, check).await?;
        let measure = move || Ok((view.lease_deletion_bytes(id)?, view));
        let (bytes, view) = offload(measure).await?;
        // Listed and encoded, the keys take at most a third as much as when they are deleted.
        memory.reserve(bytes / 3).await.map_err(refused)?;
        let mut keys = offload(move || Ok(view.lease_keys(id)?)).await?;
        keys.extend(unmigrated);
        Ok(keys)
    }

    /// Renews one lease. A missing lease yields a TTL of 0, not an error, so the stream stays open.
    async fn renew(
        &self,
        creds: &PresentedCredentials,
        id: i64,
    ) -> Result<LeaseKeepAliveResponse, Status> {
        // Read the header first, or the renewal could appear to succeed after the lease's
        // revocation.
        let header = self.header.latest().await?;
        let admission = &self.calls.admission;
        let renewal = LeaseKeepAliveRequest { id };
        admission.check_renewal(creds, &renewal).await?;
        if let Some(mut charge) = admission.admit(creds, &renewal).await?.charge {
            charge.pay(&[]);
        }
        let ttl = match LeaseId::from_wire(id) {
            Some(id) => self.router.keep_alive(id).await?,
            None => None,
        };
        Ok(LeaseKeepAliveResponse { header, id, ttl: ttl.unwrap_or(0) })
    }
}
