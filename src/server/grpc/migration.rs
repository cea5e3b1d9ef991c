//! The `orrery.Clusters` migration service. Its response headers carry no revision.

use tonic::{Request, Response, Status, async_trait};

use crate::{
    grpc::header::Header,
    node::{self, Node},
};
use base::proto::connect::{
    ClustersConnectRequest, ClustersDeleteRequest, ClustersListRequest, ClustersResponse,
    ClustersSwitchRequest,
    clusters_asked::Order,
    clusters_server::{self, ClustersServer},
};

pub(crate) struct Clusters {
    clusters: node::Clusters,
    header: Header,
}

pub(crate) fn service(node: &Node, header: &Header) -> ClustersServer<Clusters> {
    let clusters = Clusters { clusters: node.clusters.clone(), header: header.clone() };
    ClustersServer::new(clusters).max_decoding_message_size(node.settings.message_bytes_max())
}

type Done = Result<Response<ClustersResponse>, Status>;

#[async_trait]
impl clusters_server::Clusters for Clusters {
    async fn add(&self, request: Request<ClustersConnectRequest>) -> Done {
        self.order(Order::Connect(request.into_inner())).await
    }

    async fn list(&self, request: Request<ClustersListRequest>) -> Done {
        self.order(Order::List(request.into_inner())).await
    }

    async fn cutover(&self, request: Request<ClustersSwitchRequest>) -> Done {
        self.order(Order::Cutover(request.into_inner())).await
    }

    async fn rollback(&self, request: Request<ClustersSwitchRequest>) -> Done {
        self.order(Order::Rollback(request.into_inner())).await
    }

    async fn delete(&self, request: Request<ClustersDeleteRequest>) -> Done {
        self.order(Order::Delete(request.into_inner())).await
    }
}

impl Clusters {
    async fn order(&self, order: Order) -> Done {
        let response = self.clusters.order(order).await?;
        Ok(Response::new(ClustersResponse { header: self.header.without_revision(), ..response }))
    }
}
