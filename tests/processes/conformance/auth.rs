//! Script commands for users, roles and tokens.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use orrery_proto::{
    authpb::{Permission, UserAddOptions, permission::Type},
    etcdserverpb::{
        AlarmRequest, AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest,
        AuthRoleDeleteRequest, AuthRoleGetRequest, AuthRoleGrantPermissionRequest,
        AuthRoleListRequest, AuthRoleRevokePermissionRequest, AuthStatusRequest,
        AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest,
        AuthUserGetRequest, AuthUserGrantRoleRequest, AuthUserListRequest,
        AuthUserRevokeRoleRequest, AuthenticateRequest, DefragmentRequest, DowngradeRequest,
        HashKvRequest, HashRequest, MemberAddRequest, MemberListRequest, MemberPromoteRequest,
        MemberRemoveRequest, MemberUpdateRequest, MoveLeaderRequest, ResponseHeader,
        SnapshotRequest, StatusRequest, alarm_request::AlarmAction, auth_client::AuthClient,
        cluster_client::ClusterClient, maintenance_client::MaintenanceClient,
    },
};
use tonic::{
    Request, Status,
    metadata::{Ascii, MetadataValue},
    service::{Interceptor, interceptor::InterceptedService},
    transport::Channel,
};

use super::{
    response::{Formatter, Lines},
    tokens::word,
};

/// A channel that attaches the current auth token.
pub(crate) type Connection = InterceptedService<Channel, Token>;

/// The auth token sent with each request. Shared between clones.
#[derive(Clone, Default)]
pub(crate) struct Token(Arc<Mutex<Option<MetadataValue<Ascii>>>>);

impl Token {
    pub(crate) fn set(&self, token: Option<&str>) {
        *self.0.lock().unwrap() = token.map(|token| token.parse().expect("a token is ASCII"));
    }
}

impl Interceptor for Token {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = self.0.lock().unwrap().clone() {
            request.metadata_mut().insert("token", token);
        }
        Ok(request)
    }
}

/// Names of the auth commands. `call` takes the method name as its first argument.
pub(crate) const NAMES: [&str; 19] = [
    "auth_enable",
    "auth_disable",
    "auth_status",
    "authenticate",
    "as",
    "user_add",
    "user_delete",
    "user_change_password",
    "user_get",
    "user_list",
    "user_grant_role",
    "user_revoke_role",
    "role_add",
    "role_delete",
    "role_get",
    "role_list",
    "role_grant_permission",
    "role_revoke_permission",
    "call",
];

/// A formatted response, or an issued token.
pub(crate) enum Response {
    Lines(Option<ResponseHeader>, Lines),
    Token(Option<ResponseHeader>, String),
}

/// Makes a call whose response has only a header.
macro_rules! plain {
    ($client:ident.$call:ident($request:expr)) => {
        ($client.$call($request).await?.into_inner().header, Lines::new())
    };
}

/// Executes an auth command.
pub(crate) async fn execute(
    connection: Connection,
    words: &[&str],
    fmt: Formatter,
) -> Result<Response, Status> {
    let mut auth = AuthClient::new(connection.clone());
    let (header, mut lines) = match words {
        ["authenticate", name, rest @ ..] => {
            let password = rest.first().map(owned).unwrap_or_default();
            let request = AuthenticateRequest { name: owned(name), password };
            let resp = auth.authenticate(request).await?.into_inner();
            return Ok(Response::Token(resp.header, resp.token));
        }
        ["auth_enable"] => plain!(auth.auth_enable(AuthEnableRequest {})),
        ["auth_disable"] => plain!(auth.auth_disable(AuthDisableRequest {})),
        ["auth_status"] => {
            let status = auth.auth_status(AuthStatusRequest {}).await?.into_inner();
            let enabled = if status.enabled { "enabled" } else { "disabled" };
            (status.header, vec![format!("{enabled} auth revision {}", status.auth_revision)])
        }
        ["call", method] => {
            call(connection, method).await?;
            return Ok(Response::Lines(None, vec!["done".to_owned()]));
        }
        [name, ..] if name.starts_with("user") => user_command(auth, words).await?,
        _ => role_command(auth, words).await?,
    };
    lines.extend(fmt.header_only(header.as_ref()));
    Ok(Response::Lines(header, lines))
}

async fn user_command(
    mut auth: AuthClient<Connection>,
    words: &[&str],
) -> Result<(Option<ResponseHeader>, Lines), Status> {
    Ok(match words {
        ["user_add", name, rest @ ..] => {
            let no_password = rest.contains(&"no_password");
            let password = rest.iter().find(|word| **word != "no_password");
            let options = no_password.then_some(UserAddOptions { no_password });
            let password = password.map(owned).unwrap_or_default();
            let name = owned(name);
            let request = AuthUserAddRequest { name, password, options, ..Default::default() };
            plain!(auth.user_add(request))
        }
        ["user_delete", name] => {
            plain!(auth.user_delete(AuthUserDeleteRequest { name: owned(name) }))
        }
        ["user_change_password", name, rest @ ..] => {
            let password = rest.first().map(owned).unwrap_or_default();
            let name = owned(name);
            let request = AuthUserChangePasswordRequest { name, password, ..Default::default() };
            plain!(auth.user_change_password(request))
        }
        ["user_get", name] => {
            let user = auth.user_get(AuthUserGetRequest { name: owned(name) }).await?.into_inner();
            (user.header, labeled("role", &user.roles))
        }
        ["user_list"] => {
            let users = auth.user_list(AuthUserListRequest {}).await?.into_inner();
            (users.header, labeled("user", &users.users))
        }
        ["user_grant_role", user, role] => {
            let request = AuthUserGrantRoleRequest { user: owned(user), role: owned(role) };
            plain!(auth.user_grant_role(request))
        }
        ["user_revoke_role", name, role] => {
            let request = AuthUserRevokeRoleRequest { name: owned(name), role: owned(role) };
            plain!(auth.user_revoke_role(request))
        }
        other => panic!("unknown request {other:?}"),
    })
}

async fn role_command(
    mut auth: AuthClient<Connection>,
    words: &[&str],
) -> Result<(Option<ResponseHeader>, Lines), Status> {
    Ok(match words {
        ["role_add", name] => plain!(auth.role_add(AuthRoleAddRequest { name: owned(name) })),
        ["role_delete", role] => {
            plain!(auth.role_delete(AuthRoleDeleteRequest { role: owned(role) }))
        }
        ["role_get", role] => {
            let role = auth.role_get(AuthRoleGetRequest { role: owned(role) }).await?.into_inner();
            (role.header, role.perm.iter().map(permission).collect())
        }
        ["role_list"] => {
            let roles = auth.role_list(AuthRoleListRequest {}).await?.into_inner();
            (roles.header, labeled("role", &roles.roles))
        }
        ["role_grant_permission", role, rest @ ..] => {
            let perm = match rest {
                [kind, start, end @ ..] => Some(Permission {
                    perm_type: perm_type(kind),
                    key: key(start),
                    range_end: end.first().map(key).unwrap_or_default(),
                }),
                _ => None,
            };
            let request = AuthRoleGrantPermissionRequest { name: owned(role), perm };
            plain!(auth.role_grant_permission(request))
        }
        ["role_revoke_permission", role, start, end @ ..] => {
            let range_end = end.first().map(key).unwrap_or_default();
            let (role, key) = (owned(role), key(start));
            let request = AuthRoleRevokePermissionRequest { role, key, range_end };
            plain!(auth.role_revoke_permission(request))
        }
        other => panic!("unknown request {other:?}"),
    })
}

fn owned(text: &&str) -> String {
    (*text).to_owned()
}

fn key(text: &&str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// Calls a method only to check whether it is permitted.
async fn call(connection: Connection, method: &str) -> Result<(), Status> {
    let mut cluster = ClusterClient::new(connection.clone());
    let mut maintenance = MaintenanceClient::new(connection);
    let alarm = |action: AlarmAction| AlarmRequest { action: action.into(), ..Default::default() };
    let url = || vec!["http://127.0.0.1:1".to_owned()];
    match method {
        "member_list" => cluster.member_list(MemberListRequest::default()).await.map(drop),
        "member_list_linearizable" => {
            cluster.member_list(MemberListRequest { linearizable: true }).await.map(drop)
        }
        "member_add" => {
            let add = MemberAddRequest { peer_ur_ls: url(), is_learner: false };
            cluster.member_add(add).await.map(drop)
        }
        "member_remove" => cluster.member_remove(MemberRemoveRequest { id: 1 }).await.map(drop),
        "member_update" => {
            let update = MemberUpdateRequest { id: 1, peer_ur_ls: url() };
            cluster.member_update(update).await.map(drop)
        }
        "member_promote" => cluster.member_promote(MemberPromoteRequest { id: 1 }).await.map(drop),
        "status" => maintenance.status(StatusRequest {}).await.map(drop),
        "alarms" => maintenance.alarm(alarm(AlarmAction::Get)).await.map(drop),
        "alarm_raise" => maintenance.alarm(alarm(AlarmAction::Activate)).await.map(drop),
        "alarm_disarm" => maintenance.alarm(alarm(AlarmAction::Deactivate)).await.map(drop),
        "defragment" => maintenance.defragment(DefragmentRequest {}).await.map(drop),
        "hash" => maintenance.hash(HashRequest {}).await.map(drop),
        "hash_kv" => maintenance.hash_kv(HashKvRequest { revision: 0 }).await.map(drop),
        "move_leader" => {
            maintenance.move_leader(MoveLeaderRequest { target_id: 1 }).await.map(drop)
        }
        "downgrade" => maintenance.downgrade(DowngradeRequest::default()).await.map(drop),
        "snapshot" => {
            let mut stream = maintenance.snapshot(SnapshotRequest {}).await?.into_inner();
            stream.message().await.map(drop)
        }
        other => panic!("unknown method {other:?}"),
    }
}

fn labeled(label: &str, names: &[String]) -> Lines {
    names.iter().map(|name| format!("{label} {}", word(name.as_bytes()))).collect()
}

fn perm_type(name: &str) -> i32 {
    Type::from_str_name(&name.to_uppercase())
        .map_or_else(|| name.parse().expect("permission type is a name or a number"), Into::into)
}

fn permission(permission: &Permission) -> String {
    let kind = Type::try_from(permission.perm_type).map_or_else(
        |_| permission.perm_type.to_string(),
        |kind| kind.as_str_name().to_lowercase(),
    );
    let end = match permission.range_end.as_ref() {
        [] => String::new(),
        end => format!(" {}", word(end)),
    };
    format!("{kind} {}{end}", word(&permission.key))
}
