//! The Regions service. Its response headers carry no revision, as it does not touch the key space.

use tonic::{Request, Response, Status, async_trait};

use crate::{
    grpc::{credentials, header::Header},
    node::{self, Admission, Node, Survivors},
};
use base::proto::region::{
    Account, RegionsChangeResponse, RegionsConfigureRequest, RegionsFailoverRequest,
    RegionsForceRecoverRequest, RegionsForceRecoverResponse, RegionsOfflineRequest,
    RegionsOnlineRequest, RegionsSetPrioritiesRequest, RegionsShowRequest, RegionsShowResponse,
    regions_server::{self, RegionsServer},
};

pub(crate) struct Regions {
    regions: node::Regions,
    survivors: Survivors,
    admission: Admission,
    header: Header,
}

/// Builds the service. `max_len` is the request size limit in bytes.
pub(crate) fn service(node: &Node, header: &Header, largest: usize) -> RegionsServer<Regions> {
    let regions = Regions {
        regions: node.regions.clone(),
        survivors: node.survivors.clone(),
        admission: node.admission.clone(),
        header: header.clone(),
    };
    RegionsServer::new(regions).max_decoding_message_size(largest)
}

type Changed = Result<Response<RegionsChangeResponse>, Status>;

#[async_trait]
impl regions_server::Regions for Regions {
    async fn show(
        &self,
        _: Request<RegionsShowRequest>,
    ) -> Result<Response<RegionsShowResponse>, Status> {
        let shown = self.regions.show().await?;
        Ok(Response::new(RegionsShowResponse { header: self.header.without_revision(), ..shown }))
    }

    async fn set_priorities(&self, request: Request<RegionsSetPrioritiesRequest>) -> Changed {
        let (who, request) = (credentials::of(&request), request.into_inner());
        self.changed(self.regions.set_priorities(&who, &request).await)
    }

    async fn failover(&self, request: Request<RegionsFailoverRequest>) -> Changed {
        let (who, request) = (credentials::of(&request), request.into_inner());
        self.changed(self.regions.failover(&who, &request).await)
    }

    async fn offline(&self, request: Request<RegionsOfflineRequest>) -> Changed {
        let (who, request) = (credentials::of(&request), request.into_inner());
        self.changed(self.regions.offline(&who, &request).await)
    }

    async fn online(&self, request: Request<RegionsOnlineRequest>) -> Changed {
        let (who, request) = (credentials::of(&request), request.into_inner());
        self.changed(self.regions.online(&who, &request).await)
    }

    async fn configure(&self, request: Request<RegionsConfigureRequest>) -> Changed {
        let (who, request) = (credentials::of(&request), request.into_inner());
        self.changed(self.regions.configure(&who, &request).await)
    }

    async fn force_recover(
        &self,
        request: Request<RegionsForceRecoverRequest>,
    ) -> Result<Response<RegionsForceRecoverResponse>, Status> {
        let (who, request) = (credentials::of(&request), request.into_inner());
        self.admission.require_root(&who, &request.user, &request.password).await?;
        let left = self.survivors.recover(request.accept_data_loss).await?;
        let header = self.header.without_revision();
        Ok(Response::new(RegionsForceRecoverResponse { header, ..left }))
    }
}

impl Regions {
    fn changed(&self, account: Result<Account, node::Error>) -> Changed {
        let account = Some(account?);
        let header = self.header.without_revision();
        Ok(Response::new(RegionsChangeResponse { header, account }))
    }
}
