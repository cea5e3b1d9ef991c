//! The Regions service. Its response headers carry no revision, as it does not touch the key space.

use tonic::{Request, Response};

use crate::grpc::{RpcResult, Service, credentials, header::Header};
use orrery_member::{Admission, Node, QuorumRecovery, StatusHandle};
use orrery_proto::region::{
    Account, RegionsChangeResponse, RegionsConfigureRequest, RegionsFailoverRequest,
    RegionsForceRecoverRequest, RegionsForceRecoverResponse, RegionsOfflineRequest,
    RegionsOnlineRequest, RegionsSetPrioritiesRequest, RegionsShowRequest, RegionsShowResponse,
    regions_server,
};
use orrery_requests::RecoveryError;

struct Regions {
    regions: orrery_member::Regions,
    recovery: QuorumRecovery,
    admission: Admission,
    status: StatusHandle,
    header: Header,
}

pub(crate) fn service(node: &Node, header: &Header) -> Service {
    let regions = Regions {
        regions: node.regions.clone(),
        recovery: node.recovery.clone(),
        admission: node.admission.clone(),
        status: node.status.clone(),
        header: header.clone(),
    };
    regions_server::methods(regions.into())
}

type ChangeResult = RpcResult<RegionsChangeResponse>;

impl regions_server::Regions for Regions {
    async fn show(&self, _: Request<RegionsShowRequest>) -> RpcResult<RegionsShowResponse> {
        let resp = self.regions.show().await?;
        Ok(Response::new(RegionsShowResponse { header: self.header.without_revision(), ..resp }))
    }

    async fn set_priorities(&self, request: Request<RegionsSetPrioritiesRequest>) -> ChangeResult {
        let creds = credentials::extract(&request);
        let request = request.into_inner();
        self.respond(self.regions.set_priorities(&creds, &request).await)
    }

    async fn failover(&self, request: Request<RegionsFailoverRequest>) -> ChangeResult {
        let creds = credentials::extract(&request);
        let request = request.into_inner();
        self.respond(self.regions.failover(&creds, &request).await)
    }

    async fn offline(&self, request: Request<RegionsOfflineRequest>) -> ChangeResult {
        let creds = credentials::extract(&request);
        let request = request.into_inner();
        self.respond(self.regions.offline(&creds, &request).await)
    }

    async fn online(&self, request: Request<RegionsOnlineRequest>) -> ChangeResult {
        let creds = credentials::extract(&request);
        let request = request.into_inner();
        self.respond(self.regions.online(&creds, &request).await)
    }

    async fn configure(&self, request: Request<RegionsConfigureRequest>) -> ChangeResult {
        let creds = credentials::extract(&request);
        let request = request.into_inner();
        self.respond(self.regions.configure(&creds, &request).await)
    }

    async fn force_recover(
        &self,
        request: Request<RegionsForceRecoverRequest>,
    ) -> RpcResult<RegionsForceRecoverResponse> {
        let creds = credentials::extract(&request);
        let request = request.into_inner();
        self.admission.require_root(&creds, &request.user, &request.password).await?;
        // A new member may have received keys, but not yet the users that protect them.
        if request.accept_data_loss && !self.status.has_initial_state() {
            return Err(orrery_requests::Error::from(RecoveryError::NeverCaughtUp).into());
        }
        let report = self.recovery.recover(request.accept_data_loss).await?;
        let header = self.header.without_revision();
        Ok(Response::new(RegionsForceRecoverResponse { header, ..report }))
    }
}

impl Regions {
    fn respond(&self, policy: Result<Account, orrery_requests::Error>) -> ChangeResult {
        let account = Some(policy?);
        let header = self.header.without_revision();
        Ok(Response::new(RegionsChangeResponse { header, account }))
    }
}
