//! The `orrery.Clusters` migration service. Its response headers carry no revision.

use tonic::{Request, Response};

use crate::grpc::{RpcResult, Service, header::Header};
use orrery_member::Node;
use orrery_proto::connect::{
    ClustersConnectRequest, ClustersDeleteRequest, ClustersListRequest, ClustersResponse,
    ClustersSwitchRequest, clusters_server, migration_request::Action,
};

struct MigrationService {
    migrations: orrery_migration::Migrations,
    router: orrery_member::RequestRouter,
    header: Header,
}

pub(crate) fn service(node: &Node, header: &Header) -> Service {
    let service = MigrationService {
        migrations: node.migrations.clone(),
        router: node.router.clone(),
        header: header.clone(),
    };
    clusters_server::methods(service.into())
}

impl clusters_server::Clusters for MigrationService {
    async fn add(&self, req: Request<ClustersConnectRequest>) -> RpcResult<ClustersResponse> {
        self.request(Action::Connect(req.into_inner())).await
    }

    async fn list(&self, req: Request<ClustersListRequest>) -> RpcResult<ClustersResponse> {
        let mut response = self.request(Action::List(req.into_inner())).await?;
        let reports = &mut response.get_mut().clusters;
        reports.iter_mut().try_for_each(|report| self.router.migration.protect_report(report))?;
        Ok(response)
    }

    async fn cutover(&self, req: Request<ClustersSwitchRequest>) -> RpcResult<ClustersResponse> {
        self.request(Action::Cutover(req.into_inner())).await
    }

    async fn rollback(&self, req: Request<ClustersSwitchRequest>) -> RpcResult<ClustersResponse> {
        self.request(Action::Rollback(req.into_inner())).await
    }

    async fn delete(&self, req: Request<ClustersDeleteRequest>) -> RpcResult<ClustersResponse> {
        self.request(Action::Delete(req.into_inner())).await
    }
}

impl MigrationService {
    async fn request(&self, action: Action) -> RpcResult<ClustersResponse> {
        // Otherwise anybody could end the migration, and its protection with it.
        if !matches!(action, Action::List(_)) {
            self.router.migration.check_protected()?;
        }
        let response = self.migrations.request(action).await?;
        Ok(Response::new(ClustersResponse { header: self.header.without_revision(), ..response }))
    }
}
