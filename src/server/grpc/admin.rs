//! The `orrery.Care` admin service: member and backup status, point-in-time lookup and key history.

use tonic::{Request, Response, Status, async_trait};

use crate::{
    grpc::header::Header,
    node::{self, Freshness, Node},
};
use base::proto::care::{
    CareStatusRequest, CareStatusResponse, Coverage, HistoryRequest, HistoryResponse, Mark,
    MomentRequest, ResolveRequest,
    care_server::{self, CareServer},
};

pub(crate) struct AdminService {
    admin: std::sync::Arc<node::Admin>,
    header: Header,
}

pub(crate) fn service(node: &Node, header: &Header) -> CareServer<AdminService> {
    let service = AdminService { admin: node.admin.clone(), header: header.clone() };
    CareServer::new(service).max_decoding_message_size(node.settings.message_bytes_max())
}

#[async_trait]
impl care_server::Care for AdminService {
    async fn status(
        &self,
        request: Request<CareStatusRequest>,
    ) -> Result<Response<CareStatusResponse>, Status> {
        let members = match request.get_ref().check_backup {
            true => self.admin.checked_status().await?,
            false => self.admin.status().await,
        };
        let header = self.header.latest().await?;
        Ok(Response::new(CareStatusResponse { header, members }))
    }

    async fn resolve(
        &self,
        request: Request<ResolveRequest>,
    ) -> Result<Response<Coverage>, Status> {
        Ok(Response::new(self.admin.clock.resolve(request.into_inner()).await?))
    }

    async fn moment(&self, request: Request<MomentRequest>) -> Result<Response<Mark>, Status> {
        Ok(Response::new(self.admin.mark_at(request.get_ref().unix_ms).await.unwrap_or_default()))
    }

    async fn history(
        &self,
        request: Request<HistoryRequest>,
    ) -> Result<Response<HistoryResponse>, Status> {
        Ok(Response::new(self.admin.history(request.into_inner(), Freshness::Linearizable).await?))
    }
}
