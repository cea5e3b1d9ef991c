//! The Auth service: users, roles, permissions and tokens.
//!
//! Permission to change something is checked at admission, and again when the change is applied.
//! Reads are linearizable, as in etcd, and checked in the same view.

use bytes::Bytes;
use prost::Message;
use tonic::{Request, Response};

use crate::grpc::{RpcResult, credentials, header::Header};
use orrery_member::Admission;
use orrery_proto::{
    authpb::{Permission, permission::Type},
    etcdserverpb::{
        AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse,
        AuthRoleAddRequest, AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse,
        AuthRoleGetRequest, AuthRoleGetResponse, AuthRoleGrantPermissionRequest,
        AuthRoleGrantPermissionResponse, AuthRoleListRequest, AuthRoleListResponse,
        AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse, AuthStatusRequest,
        AuthStatusResponse, AuthUserAddRequest, AuthUserAddResponse, AuthUserChangePasswordRequest,
        AuthUserChangePasswordResponse, AuthUserDeleteRequest, AuthUserDeleteResponse,
        AuthUserGetRequest, AuthUserGetResponse, AuthUserGrantRoleRequest,
        AuthUserGrantRoleResponse, AuthUserListRequest, AuthUserListResponse,
        AuthUserRevokeRoleRequest, AuthUserRevokeRoleResponse, AuthenticateRequest,
        AuthenticateResponse, ResponseHeader, auth_server,
    },
};
use orrery_requests::{Authenticator, Error, Freshness, Operation, PresentedCredentials, Reader};
use orrery_state_machine::View;
use orrery_tables::auth::Rejection;
use orrery_types::Revision;

/// Name of the superuser role.
const ROOT: &str = "root";

/// Above the length of a bcrypt hash in base64.
const PASSWORD_HASH_BYTES_MAX: usize = 128;

pub(crate) struct Auth {
    pub(crate) router: orrery_member::RequestRouter,
    pub(crate) reader: Reader,
    pub(crate) auth: Authenticator,
    pub(crate) admission: Admission,
    pub(crate) header: Header,
}

impl auth_server::Auth for Auth {
    async fn auth_enable(&self, req: Request<AuthEnableRequest>) -> RpcResult<AuthEnableResponse> {
        let header = self.change(req).await?;
        Ok(Response::new(AuthEnableResponse { header }))
    }

    async fn auth_disable(
        &self,
        req: Request<AuthDisableRequest>,
    ) -> RpcResult<AuthDisableResponse> {
        let header = self.change(req).await?;
        Ok(Response::new(AuthDisableResponse { header }))
    }

    async fn user_delete(
        &self,
        req: Request<AuthUserDeleteRequest>,
    ) -> RpcResult<AuthUserDeleteResponse> {
        let header = self.change(req).await?;
        Ok(Response::new(AuthUserDeleteResponse { header }))
    }

    async fn user_grant_role(
        &self,
        req: Request<AuthUserGrantRoleRequest>,
    ) -> RpcResult<AuthUserGrantRoleResponse> {
        let header = self.add(&credentials::extract(&req), req.into_inner()).await?;
        Ok(Response::new(AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        req: Request<AuthUserRevokeRoleRequest>,
    ) -> RpcResult<AuthUserRevokeRoleResponse> {
        let header = self.change(req).await?;
        Ok(Response::new(AuthUserRevokeRoleResponse { header }))
    }

    async fn role_add(&self, req: Request<AuthRoleAddRequest>) -> RpcResult<AuthRoleAddResponse> {
        let header = self.add(&credentials::extract(&req), req.into_inner()).await?;
        Ok(Response::new(AuthRoleAddResponse { header }))
    }

    async fn role_delete(
        &self,
        req: Request<AuthRoleDeleteRequest>,
    ) -> RpcResult<AuthRoleDeleteResponse> {
        let header = self.change(req).await?;
        Ok(Response::new(AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        req: Request<AuthRoleGrantPermissionRequest>,
    ) -> RpcResult<AuthRoleGrantPermissionResponse> {
        let header = self.add(&credentials::extract(&req), req.into_inner()).await?;
        Ok(Response::new(AuthRoleGrantPermissionResponse { header }))
    }

    async fn role_revoke_permission(
        &self,
        req: Request<AuthRoleRevokePermissionRequest>,
    ) -> RpcResult<AuthRoleRevokePermissionResponse> {
        let header = self.change(req).await?;
        Ok(Response::new(AuthRoleRevokePermissionResponse { header }))
    }

    async fn user_add(&self, req: Request<AuthUserAddRequest>) -> RpcResult<AuthUserAddResponse> {
        self.require_root(&req).await?;
        let creds = credentials::extract(&req);
        let add = req.into_inner();
        let add = self.auth.hash_user_add(add).await?;
        let header = self.add(&creds, add).await?;
        Ok(Response::new(AuthUserAddResponse { header }))
    }

    async fn user_change_password(
        &self,
        req: Request<AuthUserChangePasswordRequest>,
    ) -> RpcResult<AuthUserChangePasswordResponse> {
        self.require_root(&req).await?;
        let creds = credentials::extract(&req);
        let change = req.into_inner();
        let change = self.auth.hash_password_change(change).await?;
        // A password can be changed at the limit, unless the client sends an overlong hash.
        let header = if change.hashed_password.len() > PASSWORD_HASH_BYTES_MAX {
            self.add(&creds, change).await?
        } else {
            self.change_as(&creds, change).await?
        };
        Ok(Response::new(AuthUserChangePasswordResponse { header }))
    }

    async fn authenticate(
        &self,
        req: Request<AuthenticateRequest>,
    ) -> RpcResult<AuthenticateResponse> {
        let AuthenticateRequest { name, password } = req.get_ref();
        let creds = credentials::extract(&req);
        let (token, revision) = self.admission.log_in(&creds, name, password).await?;
        Ok(Response::new(AuthenticateResponse { header: self.header.at(revision), token }))
    }

    async fn auth_status(&self, _: Request<AuthStatusRequest>) -> RpcResult<AuthStatusResponse> {
        let view = self.view().await?;
        let state = view.auth().map_err(Error::from)?;
        Ok(Response::new(AuthStatusResponse {
            header: self.header_of(&view),
            enabled: state.enabled,
            auth_revision: state.revision,
        }))
    }

    async fn user_get(&self, req: Request<AuthUserGetRequest>) -> RpcResult<AuthUserGetResponse> {
        let creds = credentials::extract(&req);
        let AuthUserGetRequest { name } = req.into_inner();
        let view = self.view().await?;
        self.admission.check(&creds, &view, |authz| authz.self_or_root(&name)).await?;
        let user = view.user(&name).map_err(Error::from)?;
        let user = user.ok_or_else(|| Error::from(Rejection::UserNotFound))?;
        let header = self.header_of(&view);
        Ok(Response::new(AuthUserGetResponse { header, roles: user.roles }))
    }

    async fn user_list(
        &self,
        req: Request<AuthUserListRequest>,
    ) -> RpcResult<AuthUserListResponse> {
        let view = self.view().await?;
        self.admission.check(&credentials::extract(&req), &view, |authz| authz.root()).await?;
        let users = view.users().map_err(Error::from)?.into_iter();
        let users = users.map(|user| lossy_string(&user.name)).collect();
        Ok(Response::new(AuthUserListResponse { header: self.header_of(&view), users }))
    }

    async fn role_get(&self, req: Request<AuthRoleGetRequest>) -> RpcResult<AuthRoleGetResponse> {
        let creds = credentials::extract(&req);
        let AuthRoleGetRequest { role: name } = req.into_inner();
        let view = self.view().await?;
        self.admission.check(&creds, &view, |authz| authz.role_or_root(&name)).await?;
        let role = view.role(&name).map_err(Error::from)?;
        let role = role.ok_or_else(|| Error::from(Rejection::RoleNotFound))?;
        let perm = if name == ROOT { vec![root_permission()] } else { role.key_permission };
        Ok(Response::new(AuthRoleGetResponse { header: self.header_of(&view), perm }))
    }

    async fn role_list(
        &self,
        req: Request<AuthRoleListRequest>,
    ) -> RpcResult<AuthRoleListResponse> {
        let view = self.view().await?;
        self.admission.check(&credentials::extract(&req), &view, |authz| authz.root()).await?;
        let roles = view.roles().map_err(Error::from)?.into_iter();
        let roles = roles.map(|role| lossy_string(&role.name)).collect();
        Ok(Response::new(AuthRoleListResponse { header: self.header_of(&view), roles }))
    }
}

impl Auth {
    async fn change<O>(&self, req: Request<O>) -> Result<Option<ResponseHeader>, Error>
    where
        O: Operation<Reply = Revision>,
    {
        let creds = credentials::extract(&req);
        self.change_as(&creds, req.into_inner()).await
    }

    async fn change_as(
        &self,
        creds: &PresentedCredentials,
        change: impl Operation<Reply = Revision>,
    ) -> Result<Option<ResponseHeader>, Error> {
        let permit = self.admission.admit_root(creds).await?;
        Ok(self.header.at(self.router.propose(&permit, change).await?))
    }

    /// Like [`Auth::change_as`], for a change that takes memory on every member.
    async fn add(
        &self,
        creds: &PresentedCredentials,
        change: impl Operation<Reply = Revision> + Message,
    ) -> Result<Option<ResponseHeader>, Error> {
        let permit = self.admission.admit_root(creds).await?;
        self.admission.admit_access(&permit, change.encoded_len()).await?;
        Ok(self.header.at(self.router.propose(&permit, change).await?))
    }

    /// Authorizes the caller before a password is hashed, so that only root can trigger that CPU
    /// cost.
    async fn require_root<T>(&self, req: &Request<T>) -> Result<(), Error> {
        if !self.auth.is_enabled()? {
            return Ok(());
        }
        let creds = credentials::extract(req);
        let view = self.reader.view(Freshness::Linearizable).await?;
        self.admission.check(&creds, &view, |authz| authz.root()).await
    }

    async fn view(&self) -> Result<View, Error> {
        self.reader.view(Freshness::Linearizable).await
    }

    fn header_of(&self, view: &View) -> Option<ResponseHeader> {
        self.header.at(view.keys().revision())
    }
}

fn lossy_string(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}

/// Returns the permission reported for the root role.
fn root_permission() -> Permission {
    Permission {
        perm_type: Type::Readwrite.into(),
        key: Bytes::new(),
        range_end: Bytes::from_static(&[0]),
    }
}
