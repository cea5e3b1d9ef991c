//! The Cluster service. Its response headers carry no revision, as it does not touch the key space.

use tonic::{Request, Response};

use crate::grpc::{RpcResult, credentials, header::Header, validate};
use orrery_member::{Admission, Membership};
use orrery_proto::etcdserverpb::{
    MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse, cluster_server,
};
use orrery_requests::RequiredRole;
use orrery_types::MemberId;

pub(crate) struct Cluster {
    pub(crate) membership: Membership,
    pub(crate) admission: Admission,
    pub(crate) header: Header,
}

impl cluster_server::Cluster for Cluster {
    async fn member_add(&self, req: Request<MemberAddRequest>) -> RpcResult<MemberAddResponse> {
        let MemberAddRequest { peer_ur_ls, is_learner } = req.into_inner();
        let urls = validate::member_urls(&peer_ur_ls)?;
        let (member, members) = self.membership.add(urls, is_learner).await?;
        let header = self.header.without_revision();
        Ok(Response::new(MemberAddResponse { header, member: Some(member), members }))
    }

    async fn member_remove(
        &self,
        req: Request<MemberRemoveRequest>,
    ) -> RpcResult<MemberRemoveResponse> {
        let members = self.membership.remove(MemberId(req.into_inner().id)).await?;
        let header = self.header.without_revision();
        Ok(Response::new(MemberRemoveResponse { header, members }))
    }

    async fn member_update(
        &self,
        req: Request<MemberUpdateRequest>,
    ) -> RpcResult<MemberUpdateResponse> {
        let MemberUpdateRequest { id, peer_ur_ls } = req.into_inner();
        let urls = match validate::member_urls(&peer_ur_ls) {
            Ok(urls) => urls,
            Err(invalid) => {
                // An unknown member takes precedence over invalid URLs.
                self.membership.require(MemberId(id)).await?;
                return Err(invalid.into());
            }
        };
        let members = self.membership.update(MemberId(id), urls).await?;
        let header = self.header.without_revision();
        Ok(Response::new(MemberUpdateResponse { header, members }))
    }

    async fn member_list(&self, req: Request<MemberListRequest>) -> RpcResult<MemberListResponse> {
        let creds = credentials::extract(&req);
        let members = self.membership.list(req.into_inner().linearizable).await?;
        // Check after the read, which may have applied an `AuthEnable`.
        self.admission.require(&creds, RequiredRole::User).await?;
        let header = self.header.without_revision();
        Ok(Response::new(MemberListResponse { header, members }))
    }

    async fn member_promote(
        &self,
        req: Request<MemberPromoteRequest>,
    ) -> RpcResult<MemberPromoteResponse> {
        let members = self.membership.promote(MemberId(req.into_inner().id)).await?;
        let header = self.header.without_revision();
        Ok(Response::new(MemberPromoteResponse { header, members }))
    }
}
