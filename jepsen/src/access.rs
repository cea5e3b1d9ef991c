//! Connections to members, either in plaintext or with mutual TLS and authentication.
//!
//! A process executes one run, so security settings are process-global, like member addresses. In a
//! secure run, members require client and peer certificates, and authentication is enabled. The
//! operator authenticates as `root` by certificate name, which needs no quorum. Clients log in with
//! a password, and again whenever their token is rejected.

use std::{
    fs,
    future::Future,
    path::Path,
    pin::Pin,
    sync::{Arc, Mutex, OnceLock, PoisonError},
    task::{self, Poll},
    time::Duration,
};

use anyhow::{Context, Result};
use orrery_proto::{
    authpb::{Permission, permission},
    etcdserverpb::{
        AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
        AuthUserGrantRoleRequest, AuthenticateRequest, auth_client::AuthClient,
    },
};
use orrery_tls::{CertificateAuthority, Usage};
use tonic::{
    Status,
    body::Body,
    codegen::{
        Service,
        http::{HeaderMap, HeaderValue, Request, Response},
    },
    transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Error, Identity},
};

use crate::{history::MemberIndex, world::network};

const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Upper bound on the number of members.
const MAX_MEMBERS: MemberIndex = 10;

const CERT_YEARS: u32 = 1;

/// User named in the operator's certificate. Must exist before authentication can be enabled.
const ROOT: &str = "root";

/// User name, role and password of workload clients.
const CLIENT: &str = "client";

/// Low, because clients log in often and these are test passwords.
const BCRYPT_COST: u32 = 4;

static TLS: OnceLock<TlsConfigs> = OnceLock::new();

/// Client-side TLS identities.
struct TlsConfigs {
    operator: ClientTlsConfig,
    /// This certificate does not name a user.
    client: ClientTlsConfig,
}

/// Generates certificates under `directory` and enables TLS for this process. Returns the member
/// flags.
///
/// # Errors
/// Fails if the certificates cannot be written.
pub fn enable_tls(directory: &Path) -> Result<Vec<String>> {
    let dir = directory.join("certs");
    fs::create_dir_all(&dir)?;
    let ca = CertificateAuthority::open_or_create(&dir, CERT_YEARS)?;
    let hosts: Vec<String> = (0..MAX_MEMBERS).map(|i| network::address(i).to_string()).collect();
    ca.issue(&dir, "member", &hosts, Usage::Both)?;
    let config_for = |name: &str| -> Result<ClientTlsConfig> {
        let pair = ca.issue(&dir, name, &[], Usage::Client)?;
        let identity = Identity::from_pem(fs::read(pair.cert)?, fs::read(pair.key)?);
        let trusted = Certificate::from_pem(ca.certificate());
        Ok(ClientTlsConfig::new().ca_certificate(trusted).identity(identity))
    };
    let tls = TlsConfigs { operator: config_for(ROOT)?, client: config_for("nobody")? };
    // A second run in this process would keep using the first run's certificates.
    TLS.set(tls).ok().context("TLS is already configured")?;
    let file = |name: &str| dir.join(name).display().to_string();
    let flags = ["", "peer-"].into_iter().flat_map(|prefix| {
        [
            format!("--{prefix}cert-file={}", file("member.crt")),
            format!("--{prefix}key-file={}", file("member.key")),
            format!("--{prefix}trusted-ca-file={}", file("ca.crt")),
            format!("--{prefix}client-cert-auth"),
        ]
    });
    Ok(flags.chain([format!("--bcrypt-cost={BCRYPT_COST}")]).collect())
}

/// Creates the users and enables authentication.
///
/// # Errors
/// Fails if the member rejects a request.
pub async fn enable_authentication(via: MemberIndex) -> Result<()> {
    let mut auth = AuthClient::new(operator(via));
    for name in [ROOT, CLIENT].map(str::to_owned) {
        let (user, role) = (name.clone(), name.clone());
        let password = name.clone();
        let add = AuthUserAddRequest { name: name.clone(), password, ..Default::default() };
        auth.user_add(add).await?;
        auth.role_add(AuthRoleAddRequest { name }).await?;
        auth.user_grant_role(AuthUserGrantRoleRequest { user, role }).await?;
    }
    // Grant access to all keys. Root-only operations remain denied.
    let perm_type = permission::Type::Readwrite as i32;
    let perm = Some(Permission { perm_type, key: "\0".into(), range_end: "\0".into() });
    let name = CLIENT.to_owned();
    auth.role_grant_permission(AuthRoleGrantPermissionRequest { name, perm }).await?;
    auth.auth_enable(AuthEnableRequest {}).await?;
    Ok(())
}

/// Returns a member's client URL.
pub(crate) fn client_url(member: MemberIndex) -> String {
    format!("{}://{}:2379", scheme(), network::address(member))
}

/// Returns a member's peer URL.
pub(crate) fn peer_url(member: MemberIndex) -> String {
    format!("{}://{}:2380", scheme(), network::address(member))
}

fn scheme() -> &'static str {
    if TLS.get().is_some() { "https" } else { "http" }
}

/// Returns a workload client's connection. Connects lazily and reconnects automatically.
pub(crate) fn client(member: MemberIndex) -> Connection {
    let tls = TLS.get();
    let token = tls.map(|_| Token::default());
    // A degraded member redirects only clients that are known to retry, which are those in Go.
    let endpoint = endpoint(member, tls.map(|tls| &tls.client)).user_agent("jepsen (like grpc-go)");
    Connection { channel: endpoint.expect("user agent is valid").connect_lazy(), token }
}

/// Like [`client`], with the operator's identity. Its requests are never redirected.
pub(crate) fn operator(member: MemberIndex) -> Channel {
    endpoint(member, TLS.get().map(|tls| &tls.operator)).connect_lazy()
}

fn endpoint(member: MemberIndex, tls: Option<&ClientTlsConfig>) -> Endpoint {
    let endpoint = Endpoint::from_shared(client_url(member)).expect("URL is valid");
    let endpoint = endpoint.connect_timeout(CONNECT_TIMEOUT).tcp_nodelay(true);
    match tls {
        Some(tls) => endpoint.tls_config(tls.clone()).expect("certificates are valid"),
        None => endpoint,
    }
}

/// A channel that attaches an auth token in secure runs. Clones use the same token.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    channel: Channel,
    token: Option<Token>,
}

#[derive(Clone, Debug, Default)]
struct Token(Arc<Mutex<Option<HeaderValue>>>);

impl Token {
    fn lock(&self) -> std::sync::MutexGuard<'_, Option<HeaderValue>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the cached token, logging in if there is none.
    async fn get(&self, channel: &Channel) -> Result<HeaderValue, Status> {
        if let Some(token) = self.lock().clone() {
            return Ok(token);
        }
        let (name, password) = (CLIENT.to_owned(), CLIENT.to_owned());
        let mut auth = AuthClient::new(channel.clone());
        let resp = auth.authenticate(AuthenticateRequest { name, password }).await;
        // Any login failure is definite: the actual request was never sent.
        let resp = resp
            .map_err(|status| Status::unauthenticated(format!("login failed: {status}")))?
            .into_inner();
        let token = HeaderValue::try_from(resp.token);
        let token = token.map_err(|error| Status::unauthenticated(error.to_string()))?;
        *self.lock() = Some(token.clone());
        Ok(token)
    }
}

/// Returns whether the token was rejected, as happens after a member restart. Matches on the
/// message because the lock and election services use a different status code.
fn is_invalid_token(headers: &HeaderMap) -> bool {
    let text = headers.get("grpc-message").map(|text| String::from_utf8_lossy(text.as_bytes()));
    text.is_some_and(|text| text.replace("%20", " ").contains("invalid auth token"))
}

impl Service<Request<Body>> for Connection {
    type Response = Response<Body>;
    type Error = Error;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut task::Context<'_>) -> Poll<Result<(), Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        // The channel that is ready must be the one used; its clone is not ready yet.
        let clone = self.channel.clone();
        let mut channel = std::mem::replace(&mut self.channel, clone);
        let token = self.token.clone();
        Box::pin(async move {
            let Some(token) = token else { return channel.call(request).await };
            match token.get(&channel).await {
                Ok(value) => request.headers_mut().insert("token", value),
                Err(status) => return Ok(status.into_http()),
            };
            let response = channel.call(request).await?;
            if is_invalid_token(response.headers()) {
                *token.lock() = None;
            }
            Ok(response)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_invalid_token() {
        let kv = Status::unauthenticated("etcdserver: invalid auth token");
        let lock = Status::unknown("etcdserver: invalid auth token");
        let other = Status::unauthenticated("etcdserver: permission denied");
        let got =
            [kv, lock, other].map(|status| is_invalid_token(status.into_http::<Body>().headers()));
        assert_eq!(got, [true, true, false]);
    }

    #[test]
    fn flags_point_to_generated_certificates() {
        let directory = tempfile::TempDir::new().unwrap();
        let flags = enable_tls(directory.path()).unwrap();
        let files = flags.iter().filter_map(|flag| flag.split_once("-file=")).map(|pair| pair.1);
        let exists: Vec<bool> = files.map(|file| Path::new(file).exists()).collect();
        assert_eq!(exists, [true; 6]);
        assert!(client_url(0).starts_with("https://"));
    }
}
