//! Client connections for the tools, with etcdctl's flags, environment variables and messages.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::Duration,
};

use clap::Args;
use tokio::time::timeout;
use tonic::{
    Request,
    metadata::{Ascii, MetadataValue},
    transport::Channel,
};
use tonic_health::pb::{
    HealthCheckRequest, health_check_response::ServingStatus::Serving, health_client::HealthClient,
};

use crate::{
    failure::{Exit, Failure, failed},
    password,
};
use orrery_input::secrets::redact_url;
use orrery_net::{PeerUrl, dial::GrpcTarget, http_get};
use orrery_proto::{
    EtcdError,
    diagnosis::FailureCause,
    etcdserverpb::{AuthenticateRequest, auth_client::AuthClient},
};
use orrery_tls::{CertPair, DialFlags, DialTls, Trust};

/// etcd's default client endpoint.
const DEFAULT_ENDPOINT: &str = "127.0.0.1:2379";

/// HTTP/2 keepalive interval and timeout, so that a call to a hung member fails.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// etcdctl's flags for TLS files.
pub const TLS_FLAGS: DialFlags = DialFlags { cert: "cert", key: "key", trusted_ca: "cacert" };

/// The state of an endpoint that responds, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    Serving,
    /// The member has a leader, but is catching up or degraded.
    NotServing,
    Leaderless,
}

/// Endpoints and credentials of the cluster.
#[derive(Debug, Default, Args)]
pub struct Connection {
    /// Comma-separated gRPC endpoints [default: 127.0.0.1:2379].
    #[arg(long, global = true, env = "ETCDCTL_ENDPOINTS", hide_env_values = true)]
    endpoints: Option<String>,

    /// Verify certificates of TLS-enabled secure servers using this CA bundle.
    #[arg(long, global = true, env = "ETCDCTL_CACERT", value_name = "FILE", default_value = "")]
    cacert: String,

    /// Identify secure client using this TLS certificate file.
    #[arg(long, global = true, env = "ETCDCTL_CERT", value_name = "FILE", default_value = "")]
    cert: String,

    /// Identify secure client using this TLS key file.
    #[arg(long, global = true, env = "ETCDCTL_KEY", value_name = "FILE", default_value = "")]
    key: String,

    /// Skip server certificate verification. Anyone on the network can then intercept the password.
    #[arg(long, global = true, env = "ETCDCTL_INSECURE_SKIP_TLS_VERIFY")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_name = "BOOL", value_parser = boolean, hide_possible_values = true)]
    insecure_skip_tls_verify: Option<bool>,

    /// User to authenticate as. Prompts for the password if it is not supplied.
    #[arg(long, global = true, env = "ETCDCTL_USER", hide_env_values = true)]
    #[arg(value_name = "NAME[:PASSWORD]", default_value = "", hide_default_value = true)]
    user: String,

    /// Password for authentication (if this option is used, --user option shouldn't include
    /// password).
    #[arg(long, global = true, env = "ETCDCTL_PASSWORD", hide_env_values = true)]
    password: Option<String>,

    /// Read the password from this file instead of --password.
    #[arg(long, global = true, env = "ORRERY_PASSWORD_FILE", value_name = "FILE")]
    password_file: Option<PathBuf>,

    /// The user name and password, cached after the first read.
    #[arg(skip)]
    login: OnceLock<(String, String)>,

    /// Timeout for establishing a connection, such as 2s.
    #[arg(long, global = true, env = "ETCDCTL_DIAL_TIMEOUT")]
    #[arg(value_parser = duration, default_value = "2s")]
    dial_timeout: Duration,

    /// Timeout for the whole command, such as 30s. Unlimited by default.
    #[arg(long, global = true, env = "ETCDCTL_COMMAND_TIMEOUT", value_parser = duration)]
    command_timeout: Option<Duration>,
}

/// Parses a duration such as `300ms`, `2s`, `1h30m` or `2d`.
pub fn duration(text: &str) -> Result<Duration, String> {
    orrery_input::duration::parse(text)
        .ok_or_else(|| format!("invalid duration {text:?}; use a form like 90s, 1h30m or 2d"))
}

/// Parses a boolean like Go. An empty environment variable is false.
fn boolean(text: &str) -> Result<bool, &'static str> {
    match text.to_lowercase().as_str() {
        "1" | "t" | "true" => Ok(true),
        "" | "0" | "f" | "false" => Ok(false),
        _ => Err("expected true or false"),
    }
}

pub fn interrupted(error: impl std::fmt::Display) -> Failure {
    Failure::new(Exit::Interrupted, error)
}

/// Formats an error with its causes. tonic's own message is just "transport error".
fn causes(error: &tonic::transport::Error) -> String {
    let chain = std::iter::successors(Some(error as &dyn std::error::Error), |e| e.source());
    let mut messages: Vec<String> = chain.map(ToString::to_string).collect();
    messages.dedup();
    messages.join(": ")
}

/// Converts a gRPC status to a failure, formatted like etcd's clientv3.
pub fn rpc_failure(status: tonic::Status) -> Failure {
    let (code, text) = (status.code(), status.message());
    let cause = match std::error::Error::source(&status) {
        Some(transport) => FailureCause::find(transport).unwrap_or_default(),
        None if EtcdError::of(&status).is_some_and(EtcdError::is_denial) => FailureCause::Denied,
        None => FailureCause::NoResponse,
    };
    let failure = match text.starts_with("etcdserver:") {
        true => interrupted(text),
        false => interrupted(format!("rpc error: code = {code:?} desc = {text}")),
    };
    failure.with_cause(cause)
}

impl Connection {
    /// Returns true if endpoints were set by a flag or environment variable.
    pub fn has_endpoints(&self) -> bool {
        self.endpoints.is_some()
    }

    /// Returns default options that ignore flags and environment variables.
    pub fn with_defaults() -> Connection {
        Connection { dial_timeout: Duration::from_secs(5), ..Connection::default() }
    }

    pub fn endpoints(&self) -> Vec<&str> {
        let endpoints = self.endpoints.as_deref().unwrap_or(DEFAULT_ENDPOINT);
        endpoints.split(',').map(str::trim).filter(|endpoint| !endpoint.is_empty()).collect()
    }

    /// Returns the endpoints with credentials redacted, for messages.
    pub fn redacted_endpoints(&self) -> Vec<String> {
        self.endpoints().into_iter().map(redact_url).collect()
    }

    /// Returns true if endpoints or a client certificate are configured.
    pub fn has_target(&self) -> bool {
        self.endpoints.is_some() || !self.cert.is_empty()
    }

    /// Sets the endpoints, the CA and the client certificate.
    pub fn set_target(&mut self, urls: &[String], ca: &Path, client: &CertPair) {
        self.endpoints = Some(urls.join(","));
        let file = |path: &Path| path.display().to_string();
        (self.cacert, self.cert, self.key) = (file(ca), file(&client.cert), file(&client.key));
    }

    /// Runs `command` under `--command-timeout`.
    pub async fn with_timeout<T>(
        &self,
        command: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        // Prompt for the password first, so that typing does not count against the timeout.
        self.login()?;
        let Some(limit) = self.command_timeout else { return command.await };
        timeout(limit, command).await.map_err(|_| {
            let endpoints = self.redacted_endpoints().join(", ");
            interrupted(format!("context deadline exceeded ({endpoints})"))
        })?
    }

    /// Connects to the first endpoint that is healthy, or else to the first that has a leader, or
    /// else to the first that responds.
    pub async fn dial_any(&self) -> Result<Channel, Failure> {
        self.login()?;
        let (mut fallbacks, mut failures) = (Vec::new(), Vec::new());
        for endpoint in self.endpoints() {
            match self.dial(endpoint).await {
                Ok(channel) => match self.health(&channel).await {
                    Ok(Health::Serving) => return Ok(channel),
                    Ok(health) => fallbacks.push((health, channel)),
                    Err(msg) => failures.push(interrupted(redact_url(endpoint) + &msg)),
                },
                Err(failure) => failures.push(failure),
            }
        }
        failures.dedup();
        let all = failures.into_iter().reduce(|earlier, last| {
            Failure::new(last.exit, format!("{}; {}", earlier.message, last.message))
        });
        let best = fallbacks.into_iter().min_by_key(|(health, _)| *health).map(|(_, best)| best);
        best.ok_or_else(|| all.unwrap_or_else(|| interrupted("no endpoints available")))
    }

    /// Checks the member's health. The error is a suffix to append to its endpoint.
    async fn health(&self, channel: &Channel) -> Result<Health, String> {
        let mut request = Request::new(HealthCheckRequest::default());
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        let mut health = HealthClient::new(channel.clone());
        let resp = timeout(self.dial_timeout, health.check(request)).await;
        let status = match resp.map_err(|_| " timed out")? {
            Ok(resp) if resp.get_ref().status() == Serving => return Ok(Health::Serving),
            Ok(_) => return Ok(Health::NotServing),
            Err(status) => status,
        };
        // Only transport errors have a source; a status sent by the member does not.
        let source = std::error::Error::source(&status).and_then(|e| e.downcast_ref());
        source.map_or(Ok(Health::Leaderless), |error| Err(format!(": {}", causes(error))))
    }

    /// Returns a channel that connects on first use, and again after a failure.
    ///
    /// # Errors
    /// Fails if the endpoint or a TLS file is invalid.
    pub fn dial_lazily(&self, endpoint: &str) -> Result<Channel, Failure> {
        Ok(self.target(endpoint)?.connect_lazy())
    }

    fn target(&self, endpoint: &str) -> Result<GrpcTarget, Failure> {
        let url = self.url(endpoint);
        let tls = url.to_ascii_lowercase().starts_with("https").then(|| self.tls()).transpose()?;
        let mut target = GrpcTarget::new(&url, tls, self.dial_timeout).map_err(|error| {
            interrupted(format!("{}: {}", redact_url(endpoint), causes(&error)))
        })?;
        target.endpoint =
            target.endpoint.http2_keep_alive_interval(KEEPALIVE).keep_alive_timeout(KEEPALIVE);
        Ok(target)
    }

    pub async fn dial(&self, endpoint: &str) -> Result<Channel, Failure> {
        self.login()?;
        let fail = |msg: String| interrupted(format!("{}: {msg}", redact_url(endpoint)));
        let (url, target) = (self.url(endpoint), self.target(endpoint)?);
        // The connect timeout covers only TCP, and a hung process still accepts connections.
        let connected = timeout(self.dial_timeout, target.connect()).await;
        let timed_out = |_| {
            interrupted(format!("{} timed out", redact_url(&url)))
                .with_cause(FailureCause::NoResponse)
        };
        connected
            .map_err(timed_out)?
            .map_err(|error| fail(causes(&error)).with_cause(FailureCause::of_dial(&error)))
    }

    /// Completes an endpoint without a scheme.
    pub fn url(&self, endpoint: &str) -> String {
        let has_tls = [&self.cacert, &self.cert].iter().any(|file| !file.is_empty());
        match endpoint.contains("://") {
            true => endpoint.to_owned(),
            false if has_tls => format!("https://{endpoint}"),
            false => format!("http://{endpoint}"),
        }
    }

    /// Returns the certificate and CA files, with their flags.
    pub fn certificates(&self) -> impl Iterator<Item = (&'static str, &Path)> {
        let files = [(TLS_FLAGS.cert, &self.cert), (TLS_FLAGS.trusted_ca, &self.cacert)];
        files
            .into_iter()
            .filter(|(_, file)| !file.is_empty())
            .map(|(flag, file)| (flag, Path::new(file)))
    }

    /// Fetches `path` from an endpoint over HTTP, and returns the status and the body.
    ///
    /// # Errors
    /// Fails without a complete response. The caller applies a timeout.
    pub async fn get(&self, endpoint: &str, path: &str) -> io::Result<(u16, String)> {
        let url: PeerUrl = self.url(endpoint).parse().map_err(io::Error::other)?;
        let tls = url.tls.then(|| self.tls()).transpose();
        let tls = tls.map_err(|failure| io::Error::other(failure.message))?;
        http_get::get(&url.address, tls, path).await
    }

    fn tls(&self) -> Result<Arc<rustls::ClientConfig>, Failure> {
        let trust = match self.cacert.as_str() {
            _ if self.insecure_skip_tls_verify == Some(true) => Trust::SkipVerify,
            "" => Trust::System,
            path => Trust::File(path.into()),
        };
        let cert = match (self.cert.as_str(), self.key.as_str()) {
            ("", "") => None,
            ("", _) => return Err(failed("empty string is passed to --cert option")),
            (_, "") => return Err(failed("empty string is passed to --key option")),
            (cert, key) => Some(CertPair { cert: cert.into(), key: key.into() }),
        };
        DialTls { cert, trust, flags: TLS_FLAGS }.config().map_err(|error| match error {
            orrery_tls::Error::Read { .. } => failed(error),
            _ => interrupted(error).with_cause(FailureCause::Tls),
        })
    }

    /// Returns the user name and password, if a user is set. The first call may prompt.
    ///
    /// # Errors
    /// See [`password::resolve`].
    pub fn login(&self) -> Result<Option<(&str, &str)>, Failure> {
        let (name, password) = match self.login.get() {
            Some(login) => login,
            None => {
                let (password, file) = (self.password.as_deref(), self.password_file.as_deref());
                let login = password::resolve(&self.user, password, file)?;
                self.login.get_or_init(|| login)
            }
        };
        Ok((!self.user.is_empty()).then_some((name, password)))
    }

    /// Authenticates and returns the token; `None` if no user is set or authentication is disabled.
    pub async fn token(&self, channel: Channel) -> Result<Option<MetadataValue<Ascii>>, Failure> {
        Ok(self.interceptor(channel).await?.0)
    }

    /// Returns an interceptor that authenticates calls as the configured user, if any.
    ///
    /// # Errors
    /// Fails if the password cannot be read, or [`log_in`] fails.
    pub async fn interceptor(&self, channel: Channel) -> Result<TokenAuth, Failure> {
        TokenAuth::new(log_in(channel, self.login()?).await.map_err(rpc_failure)?)
    }
}

/// Authenticates with a user name and password and returns the token; `None` if `login` is `None`
/// or authentication is disabled.
///
/// # Errors
/// Fails if the credentials are rejected or the call fails.
pub async fn log_in(
    channel: Channel,
    login: Option<(&str, &str)>,
) -> Result<Option<String>, tonic::Status> {
    let Some((name, password)) = login else { return Ok(None) };
    let request = AuthenticateRequest { name: name.into(), password: password.into() };
    match AuthClient::new(channel).authenticate(request).await {
        Err(status) if EtcdError::of(&status) == Some(EtcdError::AuthNotEnabled) => Ok(None),
        resp => Ok(Some(resp?.into_inner().token)),
    }
}

/// An interceptor that adds the auth token, if any, to each call.
#[derive(Clone, Default)]
pub struct TokenAuth(Option<MetadataValue<Ascii>>);

impl TokenAuth {
    /// # Errors
    /// Fails if the token cannot be sent in a header.
    pub fn new(token: Option<String>) -> Result<TokenAuth, Failure> {
        let token = token.map(|token| token.parse()).transpose();
        token.map(TokenAuth).map_err(|_| interrupted("the token is not valid ASCII"))
    }
}

impl tonic::service::Interceptor for TokenAuth {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, tonic::Status> {
        if let Some(token) = self.0.clone() {
            request.metadata_mut().insert("token", token);
        }
        Ok(request)
    }
}

#[cfg(test)]
mod tests {
    use tonic::transport::{Server, server::TcpIncoming};
    use tonic_health::{ServingStatus, server::health_reporter};

    use super::*;

    /// Starts a health service that also knows the service `name`, and returns its endpoint.
    async fn endpoint(name: &str, status: ServingStatus) -> String {
        let (reporter, service) = health_reporter();
        reporter.set_service_status("", status).await;
        reporter.set_service_status(name, status).await;
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = incoming.local_addr().unwrap();
        tokio::spawn(Server::builder().serve_with_incoming(service, incoming));
        address.to_string()
    }

    #[tokio::test]
    async fn prefers_a_healthy_endpoint_and_otherwise_the_first() {
        let first = endpoint("first", ServingStatus::NotServing).await;
        for (status, expected) in
            [(ServingStatus::Serving, "second"), (ServingStatus::NotServing, "first")]
        {
            let endpoints = Some(format!("{first},{}", endpoint("second", status).await));
            let dial_timeout = Duration::from_secs(20);
            let connection = Connection { endpoints, dial_timeout, ..Default::default() };
            let mut health = HealthClient::new(connection.dial_any().await.unwrap());
            health.check(HealthCheckRequest { service: expected.into() }).await.expect(expected);
        }
    }
}
