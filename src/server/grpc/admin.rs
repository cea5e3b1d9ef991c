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

pub(crate) struct Care {
    care: node::Care,
    header: Header,
}

pub(crate) fn service(node: &Node, header: &Header) -> CareServer<Care> {
    let service = Care { care: node.care.clone(), header: header.clone() };
    CareServer::new(service).max_decoding_message_size(node.settings.message_bytes_max())
}

#[async_trait]
impl care_server::Care for Care {
    async fn status(
        &self,
        request: Request<CareStatusRequest>,
    ) -> Result<Response<CareStatusResponse>, Status> {
        let members = match request.get_ref().check_backup {
            true => self.care.checked_status().await?,
            false => self.care.status().await,
        };
        let header = self.header.now().await?;
        Ok(Response::new(CareStatusResponse { header, members }))
    }

    async fn resolve(
        &self,
        request: Request<ResolveRequest>,
    ) -> Result<Response<Coverage>, Status> {
        Ok(Response::new(self.care.resolve(request.into_inner()).await?))
    }

    async fn moment(&self, request: Request<MomentRequest>) -> Result<Response<Mark>, Status> {
        Ok(Response::new(self.care.moment(request.get_ref().unix_ms).await.unwrap_or_default()))
    }

    async fn history(
        &self,
        request: Request<HistoryRequest>,
    ) -> Result<Response<HistoryResponse>, Status> {
        Ok(Response::new(self.care.history(request.into_inner(), Freshness::Linearizable).await?))
    }
}
