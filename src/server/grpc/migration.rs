//! The `orrery.Clusters` migration service. Its response headers carry no revision.

use tonic::{Request, Response, Status, async_trait};

use crate::{
    grpc::header::Header,
    node::{self, Node},
};
use base::proto::connect::{
    ClustersConnectRequest, ClustersDeleteRequest, ClustersListRequest, ClustersResponse,
    ClustersSwitchRequest,
    clusters_server::{self, ClustersServer},
    migration_request::Action,
};

pub(crate) struct MigrationService {
    migrations: node::Migrations,
    header: Header,
}

pub(crate) fn service(node: &Node, header: &Header) -> ClustersServer<MigrationService> {
    let service = MigrationService { migrations: node.migrations.clone(), header: header.clone() };
    ClustersServer::new(service).max_decoding_message_size(node.settings.message_bytes_max())
}

type RpcResult = Result<Response<ClustersResponse>, Status>;

#[async_trait]
impl clusters_server::Clusters for MigrationService {
    async fn add(&self, request: Request<ClustersConnectRequest>) -> RpcResult {
        self.request(Action::Connect(request.into_inner())).await
    }

    async fn list(&self, request: Request<ClustersListRequest>) -> RpcResult {
        self.request(Action::List(request.into_inner())).await
    }

    async fn cutover(&self, request: Request<ClustersSwitchRequest>) -> RpcResult {
        self.request(Action::Cutover(request.into_inner())).await
    }

    async fn rollback(&self, request: Request<ClustersSwitchRequest>) -> RpcResult {
        self.request(Action::Rollback(request.into_inner())).await
    }

    async fn delete(&self, request: Request<ClustersDeleteRequest>) -> RpcResult {
        self.request(Action::Delete(request.into_inner())).await
    }
}

impl MigrationService {
    async fn request(&self, request: Action) -> RpcResult {
        let response = self.migrations.request(request).await?;
        Ok(Response::new(ClustersResponse { header: self.header.without_revision(), ..response }))
    }
}
