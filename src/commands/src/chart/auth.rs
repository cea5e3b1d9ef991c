//! Enables authentication, in steps that can be repeated.

use orrery_cli::{
    client::{Connection, rpc_failure},
    failure::Failure,
};
use orrery_proto::{
    EtcdError,
    authpb::UserAddOptions,
    etcdserverpb::{
        AuthEnableRequest, AuthStatusRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
        AuthUserGrantRoleRequest, auth_client::AuthClient,
    },
};

const ROOT: &str = "root";

/// Gives root the connection's password, or none, unless authentication is already enabled.
///
/// # Errors
/// Fails if a request does.
pub(super) async fn enable(connection: &Connection) -> Result<String, Failure> {
    let channel = connection.dial_any().await?;
    let user = connection.interceptor(channel.clone()).await?;
    let mut client = AuthClient::with_interceptor(channel, user);
    if client.auth_status(AuthStatusRequest {}).await.map_err(rpc_failure)?.get_ref().enabled {
        return Ok("Authentication is already enabled.\n".to_owned());
    }
    let password = connection.login()?.unwrap_or_default().1.to_owned();
    let add = AuthUserAddRequest {
        name: ROOT.into(),
        password: password.clone(),
        options: Some(UserAddOptions { no_password: password.is_empty() }),
        ..Default::default()
    };
    if let Err(status) = client.user_add(add).await {
        if EtcdError::of(&status) != Some(EtcdError::UserExists) {
            return Err(rpc_failure(status));
        }
        if !password.is_empty() {
            let change =
                AuthUserChangePasswordRequest { name: ROOT.into(), password, ..Default::default() };
            client.user_change_password(change).await.map_err(rpc_failure)?;
        }
    }
    let grant = AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() };
    client.user_grant_role(grant).await.map_err(rpc_failure)?;
    client.auth_enable(AuthEnableRequest {}).await.map_err(rpc_failure)?;
    Ok("Authentication is enabled.\n".to_owned())
}
