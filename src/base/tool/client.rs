//! Reaching members as etcdctl does: its flags, its variables, its words.

use std::{fs, path::Path, time::Duration};

use clap::Args;
use tokio::time::timeout;
use tonic::{
    Request,
    metadata::{Ascii, MetadataValue},
    transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity},
};
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

use crate::{
    proto::etcdserverpb::{AuthenticateRequest, auth_client::AuthClient},
    tls::Pair,
    tool::{
        failure::{Exit, Failure, failed},
        plain,
    },
};

/// Where a member of etcd is by default.
const ENDPOINT: &str = "127.0.0.1:2379";

/// Where members are, and how to authenticate to them.
#[derive(Debug, Args)]
pub struct Connection {
    /// gRPC endpoints, with commas between them [default: 127.0.0.1:2379].
    #[arg(long, global = true, env = "ETCDCTL_ENDPOINTS")]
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

    /// The user to authenticate as.
    #[arg(
        long,
        global = true,
        env = "ETCDCTL_USER",
        default_value = "",
        help = "username[:password] for authentication"
    )]
    user: String,

    /// Password for authentication (if this option is used, --user option shouldn't include
    /// password).
    #[arg(
        long,
        global = true,
        env = "ETCDCTL_PASSWORD",
        hide_env_values = true,
        default_value = ""
    )]
    password: String,

    /// Seconds to wait for a connection.
    #[arg(
        long,
        global = true,
        env = "ETCDCTL_DIAL_TIMEOUT",
        value_parser = duration,
        default_value = "2s"
    )]
    dial_timeout: Duration,

    /// How long the command may take; unlimited if not given.
    #[arg(long, global = true, env = "ETCDCTL_COMMAND_TIMEOUT", value_parser = duration)]
    command_timeout: Option<Duration>,
}

/// Reads `300ms`, `2s`, `1h30m` or `2d`.
pub fn duration(text: &str) -> Result<Duration, String> {
    let (invalid, mut rest, mut seconds) = (|| format!("invalid duration {text:?}"), text, 0.0);
    loop {
        let (number, tail) = rest.split_at(rest.find(char::is_alphabetic).ok_or_else(invalid)?);
        rest = tail.trim_start_matches(char::is_alphabetic);
        let unit = match &tail[..tail.len() - rest.len()] {
            "ms" => 0.001,
            "s" => 1.0,
            "m" => 60.0,
            "h" => 3600.0,
            "d" => 86_400.0,
            _ => return Err(invalid()),
        };
        seconds += unit * number.parse::<f64>().ok().filter(|it| *it >= 0.0).ok_or_else(invalid)?;
        if rest.is_empty() {
            return Duration::try_from_secs_f64(seconds).map_err(|error| error.to_string());
        }
    }
}

pub fn interrupted(error: impl std::fmt::Display) -> Failure {
    Failure::new(Exit::Interrupted, error)
}

/// The error alone says only that it is a transport error.
fn because(error: &tonic::transport::Error) -> String {
    let cause = std::error::Error::source(error).map(ToString::to_string);
    format!("{error}: {}", cause.unwrap_or_default())
}

/// As clientv3 shows a status.
pub fn of_status(status: tonic::Status) -> Failure {
    let (code, text) = (status.code(), status.message());
    match text.starts_with("etcdserver:") {
        true => interrupted(text),
        false => interrupted(format!("rpc error: code = {code:?} desc = {text}")),
    }
}

impl Connection {
    /// Whether a flag or a variable names endpoints.
    pub fn has_endpoints(&self) -> bool {
        self.endpoints.is_some()
    }

    /// One that no flag or variable has a say in.
    pub fn plain() -> Connection {
        let (cacert, cert, key, user, password) = Default::default();
        let dial_timeout = Duration::from_secs(5);
        Connection {
            endpoints: None,
            cacert,
            cert,
            key,
            user,
            password,
            dial_timeout,
            command_timeout: None,
        }
    }

    pub fn endpoints(&self) -> Vec<&str> {
        let endpoints = self.endpoints.as_deref().unwrap_or(ENDPOINT);
        endpoints.split(',').filter(|endpoint| !endpoint.is_empty()).collect()
    }

    /// Whether endpoints or a client certificate are given.
    pub fn names_a_cluster(&self) -> bool {
        self.endpoints.is_some() || !self.cert.is_empty()
    }

    /// Has it connect to these members, with a certificate that they know.
    pub fn go_to(&mut self, urls: &[String], authority: &Path, client: &Pair) {
        self.endpoints = Some(urls.join(","));
        let file = |path: &Path| path.display().to_string();
        (self.cacert, self.cert, self.key) =
            (file(authority), file(&client.cert), file(&client.key));
    }

    /// Runs the command for as long as it may take.
    pub async fn within_limit<T>(
        &self,
        command: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        match self.command_timeout {
            None => command.await,
            Some(limit) => match timeout(limit, command).await {
                Ok(done) => done,
                Err(_) => Err(interrupted("context deadline exceeded")),
            },
        }
    }

    /// A connection to the first endpoint that knows of a leader; if none does, to the first that
    /// answers.
    pub async fn dial_any(&self) -> Result<Channel, Failure> {
        let mut best = Err(interrupted("no endpoints available"));
        for endpoint in self.endpoints() {
            let dialled = match self.dial(endpoint).await {
                Ok(channel) => match self.has_leader(&channel).await {
                    Some(true) => return Ok(channel),
                    Some(false) => Ok(channel),
                    None => Err(interrupted(format!("{endpoint} does not answer"))),
                },
                Err(error) => Err(error),
            };
            if best.is_err() {
                best = dialled;
            }
        }
        best
    }

    /// Whether a member would serve a client that asks for one with a leader; `None` when it does
    /// not answer.
    async fn has_leader(&self, channel: &Channel) -> Option<bool> {
        let mut request = Request::new(HealthCheckRequest::default());
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        let mut health = HealthClient::new(channel.clone());
        let answer = timeout(self.dial_timeout, health.check(request)).await.ok()?;
        Some(answer.is_ok())
    }

    pub async fn dial(&self, endpoint: &str) -> Result<Channel, Failure> {
        let has_tls = [&self.cacert, &self.cert].iter().any(|file| !file.is_empty());
        let url = match endpoint.contains("://") {
            true => endpoint.to_owned(),
            false if has_tls => format!("https://{endpoint}"),
            false => format!("http://{endpoint}"),
        };
        let is_secure = url.starts_with("https");
        let endpoint = Endpoint::from_shared(url).map_err(interrupted)?;
        let mut endpoint = endpoint.connect_timeout(self.dial_timeout);
        if is_secure {
            let refused = |error| interrupted(format!("{}: {}", self.tls_files(), because(&error)));
            endpoint = endpoint.tls_config(self.tls()?).map_err(refused)?;
        }
        // `connect_timeout` is for TCP alone: a hung process takes the connection and says nothing.
        let connected = timeout(self.dial_timeout, endpoint.connect()).await;
        let silent = || interrupted(format!("{} does not answer", endpoint.uri()));
        connected.map_err(|_| silent())?.map_err(|error| interrupted(because(&error)))
    }

    /// The flags that name TLS files, as they were given.
    fn tls_files(&self) -> String {
        let files = [("cacert", &self.cacert), ("cert", &self.cert), ("key", &self.key)];
        let given = files.iter().filter(|(_, file)| !file.is_empty());
        given.map(|(flag, file)| format!("--{flag}={file}")).collect::<Vec<_>>().join(" ")
    }

    fn tls(&self) -> Result<ClientTlsConfig, Failure> {
        let read = |path: &str| {
            fs::read(path).map_err(|error| failed(format!("open {path}: {}", plain(&error))))
        };
        let mut config = ClientTlsConfig::new();
        if !self.cacert.is_empty() {
            config = config.ca_certificate(Certificate::from_pem(read(&self.cacert)?));
        }
        match (self.cert.as_str(), self.key.as_str()) {
            ("", "") => {}
            ("", _) => return Err(failed("empty string is passed to --cert option")),
            (_, "") => return Err(failed("empty string is passed to --key option")),
            (cert, key) => config = config.identity(Identity::from_pem(read(cert)?, read(key)?)),
        }
        Ok(config)
    }

    /// Name and password, if there is a name.
    pub fn login(&self) -> Option<(&str, &str)> {
        let user = Some(self.user.as_str()).filter(|user| !user.is_empty())?;
        Some(match user.split_once(':') {
            Some((name, password)) if self.password.is_empty() => (name, password),
            Some(_) | None => (user, self.password.as_str()),
        })
    }

    /// The token that a user has after a login; `None` without a login.
    pub async fn token(&self, channel: Channel) -> Result<Option<MetadataValue<Ascii>>, Failure> {
        let Some((name, password)) = self.login() else { return Ok(None) };
        let request = AuthenticateRequest { name: name.into(), password: password.into() };
        let answer = AuthClient::new(channel).authenticate(request).await.map_err(of_status)?;
        let token = answer.into_inner().token.parse();
        token.map(Some).map_err(|_| interrupted("the token is not valid text"))
    }

    /// What makes the calls of a client those of the user, if there is one.
    ///
    /// # Errors
    /// As [`Connection::token`].
    pub async fn as_user(&self, channel: Channel) -> Result<AsUser, Failure> {
        self.token(channel).await.map(AsUser)
    }
}

/// Adds a token to each call, if there is one.
#[derive(Clone, Default)]
pub struct AsUser(Option<MetadataValue<Ascii>>);

impl tonic::service::Interceptor for AsUser {
    fn call(
        &mut self,
        mut request: tonic::Request<()>,
    ) -> Result<tonic::Request<()>, tonic::Status> {
        if let Some(token) = self.0.clone() {
            request.metadata_mut().insert("token", token);
        }
        Ok(request)
    }
}
