//! The `orrery.Care` admin service: member and backup status, point-in-time lookup, key history,
//! the wanted members, capacity, the read mode, auditing and key rotation.

use std::sync::Arc;

use tonic::{Request, Response};

use crate::grpc::{RpcResult, Service, credentials, header::Header};
use orrery_member::{Admin, Node};
use orrery_proto::{
    audit::{AuditSet, BlameRequest, BlameResponse},
    capacity::{SetCapacityRequest, SetCapacityResponse},
    care::{
        CareStatusRequest, CareStatusResponse, Coverage, HistoryRequest, HistoryResponse,
        ResolveRequest, SetMembersRequest, SetMembersResponse, care_server,
    },
    encryption::{RotateKeysRequest, RotateKeysResponse},
    read_mode::ReadModeSet,
};
use orrery_requests::{Freshness, uncancelled};
use orrery_types::KeyRange;

struct AdminService {
    admin: Arc<Admin>,
    router: orrery_member::RequestRouter,
    admission: orrery_member::Admission,
    header: Header,
}

pub(crate) fn service(node: &Node, header: &Header) -> Service {
    let admin = node.admin.clone();
    let admission = node.admission.clone();
    let service =
        AdminService { admin, router: node.router.clone(), admission, header: header.clone() };
    care_server::methods(service.into())
}

impl AdminService {
    /// Changes a setting even if the client gives up. The first change activates a format, which
    /// prevents a rollback and so must not remain as the only effect.
    async fn change<Q, A, F>(
        &self,
        req: Request<Q>,
        change: impl FnOnce(Arc<Admin>, Q) -> F,
    ) -> RpcResult<A>
    where
        A: Send + 'static,
        F: Future<Output = Result<A, orrery_requests::Error>> + Send + 'static,
    {
        Ok(Response::new(uncancelled(change(self.admin.clone(), req.into_inner())).await?))
    }
}

impl care_server::Care for AdminService {
    async fn status(&self, req: Request<CareStatusRequest>) -> RpcResult<CareStatusResponse> {
        let (members, unresponsive) = self.admin.full_status(req.get_ref().check_backup).await?;
        let header = self.header.latest().await?;
        Ok(Response::new(CareStatusResponse { header, members, unresponsive }))
    }

    async fn resolve(&self, req: Request<ResolveRequest>) -> RpcResult<Coverage> {
        Ok(Response::new(self.admin.clock.resolve(req.into_inner()).await?))
    }

    async fn set_members(&self, req: Request<SetMembersRequest>) -> RpcResult<SetMembersResponse> {
        self.change(req, |admin, req| async move { admin.set_members(req).await }).await
    }

    async fn blame(&self, req: Request<BlameRequest>) -> RpcResult<BlameResponse> {
        self.router.check_readable()?;
        Ok(Response::new(self.admin.blame(req.into_inner(), Freshness::Linearizable).await?))
    }

    async fn set_audit(&self, req: Request<AuditSet>) -> RpcResult<AuditSet> {
        self.change(req, |admin, req| async move { admin.set_audit(req).await }).await
    }

    async fn set_capacity(
        &self,
        req: Request<SetCapacityRequest>,
    ) -> RpcResult<SetCapacityResponse> {
        self.change(req, |admin, req| async move { admin.set_capacity(req).await }).await
    }

    async fn set_read_mode(&self, req: Request<ReadModeSet>) -> RpcResult<ReadModeSet> {
        self.change(req, |admin, req| async move { admin.set_read_mode(req).await }).await
    }

    async fn check_clocks(&self, _: Request<CareStatusRequest>) -> RpcResult<CareStatusResponse> {
        let members = self.admin.check_clocks().await;
        let header = self.header.without_revision();
        Ok(Response::new(CareStatusResponse { header, members, ..Default::default() }))
    }

    async fn rotate_keys(&self, _: Request<RotateKeysRequest>) -> RpcResult<RotateKeysResponse> {
        Ok(Response::new(self.admin.rotate_keys().await))
    }

    async fn history(&self, req: Request<HistoryRequest>) -> RpcResult<HistoryResponse> {
        self.router.check_readable()?;
        let key = KeyRange::One(req.get_ref().key.clone());
        self.admission.note_read(&credentials::extract(&req), key).await;
        Ok(Response::new(self.admin.history(req.into_inner(), Freshness::Linearizable).await?))
    }
}
