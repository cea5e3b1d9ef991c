//! The Lease service.

mod keep_alive;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream::BoxStream};
use prost::Message;
use tonic::{Request, Response, Status, Streaming, async_trait};

use crate::{
    auth::Access,
    grpc::{
        admission::{CallAdmission, charged},
        credentials,
        header::Header,
        metrics::Proposals,
        validate,
    },
    node::{Error, Freshness, Node, Passage, Reader, Who},
    state_machine::Judge,
};
use base::{
    proto::etcdserverpb::{
        LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
        LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse,
        LeaseStatus, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, lease_server,
    },
    rate_limit::cost::{self, Item},
    telemetry::METERS,
    types::LeaseId,
};

#[derive(Clone)]
pub(crate) struct Lease {
    proposals: Proposals,
    passage: Passage,
    reader: Reader,
    calls: CallAdmission,
    header: Header,
}

#[async_trait]
impl lease_server::Lease for Lease {
    async fn lease_grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        let permit = self.calls.admit(&request, Ok(())).await?;
        let call = |permit| async move {
            // Validate after admission: in etcd, an alarm takes precedence over an oversized TTL.
            validate::lease_grant(request.get_ref())?;
            let mut response = self.proposals.propose(&permit, request.into_inner()).await?;
            self.header.fill(&mut response.header);
            Ok(Response::new(response))
        };
        charged(permit, call, |_| Vec::new()).await
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let permit = self.calls.admit(&request, validate::lease_revoke(request.get_ref())).await?;
        let call = |permit| async move {
            let revision = self.proposals.propose(&permit, request.into_inner()).await?;
            Ok(Response::new(LeaseRevokeResponse { header: self.header.at(revision) }))
        };
        charged(permit, call, |_| Vec::new()).await
    }

    type LeaseKeepAliveStream = BoxStream<'static, Result<LeaseKeepAliveResponse, Status>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let (service, who) = (self.clone(), credentials::of(&request));
        let failed = |_: &Status| METERS.watch.stream_failed("lease-keepalive");
        let renew = move |id| {
            let (service, who) = (service.clone(), who.clone());
            async move { service.renew(&who, id).await }
        };
        let requests = request.into_inner().inspect_err(failed);
        Ok(Response::new(keep_alive::responses(requests, renew).boxed()))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let permit = self.calls.admit(&request, Ok(())).await?;
        charged(permit, |_| self.time_to_live(request), |it| listed(it, it.get_ref().keys.len()))
            .await
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        let permit = self.calls.admit(&request, Ok(())).await?;
        charged(permit, |_| self.list(request), |it| listed(it, it.get_ref().leases.len())).await
    }
}

/// Returns the cost of a response that lists keys or leases.
fn listed(response: &Response<impl Message>, count: usize) -> Vec<Item> {
    vec![Item::without_keys(cost::listed(false, count, response.get_ref().encoded_len()))]
}

impl Lease {
    pub(crate) fn new(
        node: &Node,
        proposals: Proposals,
        header: Header,
        calls: CallAdmission,
    ) -> Lease {
        let (passage, reader) = (node.passage.clone(), node.reader.clone());
        Lease { proposals, passage, reader, calls, header }
    }

    async fn time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let (who, ask) = (credentials::of(&request), request.into_inner());
        let LeaseTimeToLiveRequest { id, keys: with_keys } = ask;
        let (left, keys) = match LeaseId::from_wire(id) {
            Some(id) => {
                let left = self.passage.time_to_live(id).await?;
                (left, if with_keys { self.keys(&who, id).await? } else { Vec::new() })
            }
            None => (None, Vec::new()),
        };
        let header = self.header.now().await?;
        let response = match left {
            Some(left) => LeaseTimeToLiveResponse {
                header,
                id,
                ttl: left.remaining_secs,
                granted_ttl: left.granted_secs,
                keys,
            },
            None => LeaseTimeToLiveResponse { header, id, ttl: -1, ..Default::default() },
        };
        Ok(Response::new(response))
    }

    async fn list(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        let who = credentials::of(&request);
        let (view, ids) = self.passage.leases().await?;
        let may = |judge: Judge<'_>| {
            judge.user()?;
            ids.iter().try_for_each(|id| judge.lease_keys(id.get(), Access::Read))
        };
        self.calls.admission.check(&who, &view, may).await?;
        let leases = ids.into_iter().map(|id| LeaseStatus { id: id.get() }).collect();
        let header = self.header.now().await?;
        Ok(Response::new(LeaseLeasesResponse { header, leases }))
    }

    /// Returns the keys attached to a lease, if the caller may read all of them.
    async fn keys(&self, who: &Who, id: LeaseId) -> Result<Vec<Bytes>, Error> {
        let view = self.reader.view(Freshness::Linearizable).await?;
        let may = |judge: Judge<'_>| judge.lease_keys(id.get(), Access::Read);
        self.calls.admission.check(who, &view, may).await?;
        Ok(view.lease_keys(id)?)
    }

    /// Renews one lease. A missing lease yields a TTL of 0, not an error, so the stream stays open.
    async fn renew(&self, who: &Who, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
        // Read the header first, or the renewal could appear to succeed after the lease's
        // revocation.
        let header = self.header.now().await?;
        let (admission, renewal) = (&self.calls.admission, LeaseKeepAliveRequest { id });
        admission.check_renewal(who, &renewal).await?;
        if let Some(mut charge) = admission.admit(who, &renewal).await?.charge {
            charge.pay(&[]);
        }
        let ttl = match LeaseId::from_wire(id) {
            Some(id) => self.passage.keep_alive(id).await?,
            None => None,
        };
        Ok(LeaseKeepAliveResponse { header, id, ttl: ttl.unwrap_or(0) })
    }
}
