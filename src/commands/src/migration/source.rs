//! Flags for connecting to the source cluster. Files are read locally and their contents are sent
//! to the server.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::Args;

use orrery_cli::{
    failure::{Failure, failed},
    io_message,
};
use orrery_proto::connect::Source;
use orrery_tls::{CertPair, DialFlags, DialTls, Trust};

#[derive(Debug, Args)]
#[group(id = "source")]
pub(super) struct Flags {
    /// Comma-separated client URLs of the source cluster.
    #[arg(long, value_name = "URL", required = true, value_delimiter = ',')]
    source_endpoints: Vec<String>,
    /// CA bundle for verifying the source's certificates [default: the system CAs of each member].
    #[arg(long, value_name = "FILE")]
    source_cacert: Option<PathBuf>,
    /// Client TLS certificate to present to the source.
    #[arg(long, value_name = "FILE", requires = "source_key")]
    source_cert: Option<PathBuf>,
    /// Private key of --source-cert.
    #[arg(long, value_name = "FILE", requires = "source_cert")]
    source_key: Option<PathBuf>,
    /// User for the source, if it has authentication enabled and the client certificate does not
    /// identify one.
    #[arg(long, value_name = "NAME[:PASSWORD]", default_value = "", hide_default_value = true)]
    source_user: String,
    /// Password of --source-user. Prompted for if not given.
    #[arg(long, value_name = "PASSWORD", env = "ORRERY_SOURCE_PASSWORD", hide_env_values = true)]
    source_password: Option<String>,
    /// File that contains the password of --source-user.
    #[arg(long, value_name = "FILE")]
    source_password_file: Option<PathBuf>,
    /// Proxy for HTTPS source endpoints.
    #[arg(long, value_name = "URL")]
    proxy_https: Option<String>,
    /// Proxy for HTTP source endpoints.
    #[arg(long, value_name = "URL")]
    proxy_http: Option<String>,
    /// Comma-separated addresses, CIDR ranges and host names that bypass the proxy.
    #[arg(long, value_name = "LIST")]
    proxy_skip_range: Option<String>,
    /// Additional CA bundle to trust, such as the proxy's. If repeated, the last value wins.
    #[arg(long, value_name = "FILE", alias = "custom-ca-cert", overrides_with = "proxy_cert")]
    proxy_cert: Option<PathBuf>,
}

impl Flags {
    /// # Errors
    /// Fails, naming the flag and file, if a file is unreadable or invalid.
    pub(super) fn read(&self) -> Result<Source, Failure> {
        let pair = self.source_cert.clone().zip(self.source_key.clone());
        check("source-cacert", self.source_cacert.as_deref(), pair)?;
        check("proxy-cert", self.proxy_cert.as_deref(), None)?;
        let (user, password) = orrery_cli::password::resolve(
            &self.source_user,
            self.source_password.as_deref(),
            self.source_password_file.as_deref(),
        )?;
        let has_tls = self.source_cacert.is_some() || self.source_cert.is_some();
        let endpoints = self.source_endpoints.iter().map(|endpoint| endpoint.trim());
        Ok(Source {
            endpoints: endpoints.filter(|ep| !ep.is_empty()).map(|ep| url(ep, has_tls)).collect(),
            authorities: read_pem(self.source_cacert.as_deref())?,
            certificate: read_pem(self.source_cert.as_deref())?,
            key: read_pem(self.source_key.as_deref())?,
            user,
            password,
            proxy_https: self.proxy_https.clone().unwrap_or_default(),
            proxy_http: self.proxy_http.clone().unwrap_or_default(),
            proxy_skip_range: self.proxy_skip_range.clone().unwrap_or_default(),
            proxy_authorities: read_pem(self.proxy_cert.as_deref())?,
            ..Source::default()
        })
    }
}

/// Validates the TLS files locally, where errors can still name them.
fn check(
    trusted_ca: &'static str,
    ca_file: Option<&Path>,
    pair: Option<(PathBuf, PathBuf)>,
) -> Result<(), Failure> {
    let tls = DialTls {
        cert: pair.map(|(cert, key)| CertPair { cert, key }),
        trust: ca_file.map_or(Trust::SkipVerify, |path| Trust::File(path.to_owned())),
        flags: DialFlags { cert: "source-cert", key: "source-key", trusted_ca },
    };
    tls.config().map(drop).map_err(|error| match error.flag() {
        Some(flag) => failed(format!("{flag}: {error}")),
        None => failed(error),
    })
}

fn read_pem(path: Option<&Path>) -> Result<Bytes, Failure> {
    let Some(path) = path else { return Ok(Bytes::new()) };
    let read_error = |error| failed(format!("open {}: {}", path.display(), io_message(&error)));
    orrery_input::small_file::read_pem(path).map(Bytes::from).map_err(read_error)
}

/// Adds a scheme if the endpoint has none, as etcdctl does.
fn url(endpoint: &str, has_tls: bool) -> String {
    match (endpoint.contains("://"), has_tls) {
        (true, _) => endpoint.to_owned(),
        (false, true) => format!("https://{endpoint}"),
        (false, false) => format!("http://{endpoint}"),
    }
}
