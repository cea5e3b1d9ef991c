//! The Lease service.

mod keep_alive;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream::BoxStream};
use tonic::{Request, Response, Status, Streaming, async_trait};

use crate::{
    auth::Access,
    grpc::{header::Header, metered, metrics::Proposals, validate, who},
    node::{
        Credentials, Error, Freshness, Method, Node, Passage, Reader, Throughput, Who, space::cost,
    },
    state_machine::Judge,
};
use base::{
    proto::etcdserverpb::{
        LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
        LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse,
        LeaseStatus, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, lease_server,
    },
    telemetry::METERS,
    throughput::price,
    types::LeaseId,
};

#[derive(Clone)]
pub(crate) struct Lease {
    proposals: Proposals,
    passage: Passage,
    reader: Reader,
    credentials: Credentials,
    throughput: Throughput,
    header: Header,
}

#[async_trait]
impl lease_server::Lease for Lease {
    async fn lease_grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        let (who, grant) = (who::of(&request), request.into_inner());
        self.proposals.admit(cost::LEASE).await?;
        self.proposals.check_alarm(cost::LEASE).await?;
        validate::lease_grant(&grant)?;
        let caller = self.credentials.caller(&who).await?;
        let mut response = self.proposals.propose(&caller, grant).await?;
        self.header.fill(&mut response.header);
        Ok(self.answer(&who, response).await)
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let (who, revoke) = (who::of(&request), request.into_inner());
        validate::lease_revoke(&revoke)?;
        let caller = self.credentials.caller(&who).await?;
        let revision = self.proposals.propose(&caller, revoke).await?;
        Ok(self.answer(&who, LeaseRevokeResponse { header: self.header.at(revision) }).await)
    }

    type LeaseKeepAliveStream = BoxStream<'static, Result<LeaseKeepAliveResponse, Status>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let (service, who) = (self.clone(), who::of(&request));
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
        let (who, ask) = (who::of(&request), request.into_inner());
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
        Ok(self.answer(&who, response).await)
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        let who = who::of(&request);
        let (view, ids) = self.passage.leases().await?;
        let may = |judge: Judge<'_>| {
            judge.user()?;
            ids.iter().try_for_each(|id| judge.lease_keys(id.get(), Access::Read))
        };
        self.credentials.check(&who, &view, may).await?;
        let leases = ids.into_iter().map(|id| LeaseStatus { id: id.get() }).collect();
        let header = self.header.now().await?;
        Ok(self.answer(&who, LeaseLeasesResponse { header, leases }).await)
    }
}

impl Lease {
    pub(crate) fn new(node: &Node, proposals: Proposals, header: Header) -> Lease {
        let (passage, reader) = (node.passage.clone(), node.reader.clone());
        let (credentials, throughput) = (node.credentials.clone(), node.throughput.clone());
        Lease { proposals, passage, reader, credentials, throughput, header }
    }

    /// Nothing about leases waits for a budget; it is only counted.
    async fn answer<A>(&self, who: &Who, message: A) -> Response<A> {
        let mut answer = Response::new(message);
        if self.throughput.is_on() {
            let charge = Box::pin(self.throughput.payer(who)).await.charge(Method::Lease, None);
            metered::pay(charge, price::ONE, answer.metadata_mut());
        }
        answer
    }

    /// Keys attached to a lease, if the caller may read all of them.
    async fn keys(&self, who: &Who, id: LeaseId) -> Result<Vec<Bytes>, Error> {
        let view = self.reader.view(Freshness::Linearizable).await?;
        let may = |judge: Judge<'_>| judge.lease_keys(id.get(), Access::Read);
        self.credentials.check(who, &view, may).await?;
        Ok(view.lease_keys(id)?)
    }

    /// Renewing a lease keeps its keys, so the caller must be allowed to write them.
    async fn may_renew(&self, who: &Who, id: i64) -> Result<(), Error> {
        if !self.credentials.is_enabled()? {
            return Ok(());
        }
        let may = |judge: Judge<'_>| {
            judge.user()?;
            judge.lease_keys(id, Access::Write)
        };
        // As in etcd, a member whose applying stalls decides by the permissions that it has.
        let view = self.reader.view_unless_stalled().await?;
        if self.credentials.check(who, &view, may).await.is_ok() {
            return Ok(());
        }
        // The permission may have been granted by an entry that was not applied yet.
        let view = self.reader.view(Freshness::Linearizable).await?;
        self.credentials.check(who, &view, may).await
    }

    /// A lease that is gone has 0 seconds left; this is an answer, not an error, and the stream
    /// goes on.
    async fn renew(&self, who: &Who, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
        // Before the renewal, or a client could see it succeed at a revision past the revocation.
        let header = self.header.now().await?;
        self.may_renew(who, id).await?;
        let ttl = match LeaseId::from_wire(id) {
            Some(id) => self.passage.keep_alive(id).await?,
            None => None,
        };
        let response = LeaseKeepAliveResponse { header, id, ttl: ttl.unwrap_or(0) };
        Ok(self.answer(who, response).await.into_inner())
    }
}
