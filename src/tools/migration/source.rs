//! The flags that say how a cluster is reached. Files are read here, and what they hold is sent.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::Args;

use base::{
    proto::connect::Source,
    tls::{Dialling, DiallingFlags, Pair, Trust},
    tool::{
        failure::{Failure, failed},
        plain,
    },
};

#[derive(Debug, Args)]
#[group(id = "source")]
pub(super) struct Flags {
    /// Its client URLs, with commas between them.
    #[arg(long, value_name = "URL", required = true, value_delimiter = ',')]
    source_endpoints: Vec<String>,
    /// The authorities of its certificates [default: those of the members' systems].
    #[arg(long, value_name = "FILE")]
    source_cacert: Option<PathBuf>,
    /// The client certificate to show there.
    #[arg(long, value_name = "FILE", requires = "source_key")]
    source_cert: Option<PathBuf>,
    /// Its key.
    #[arg(long, value_name = "FILE", requires = "source_cert")]
    source_key: Option<PathBuf>,
    /// The user there, if authentication is enabled and the certificate names none.
    #[arg(long, value_name = "NAME[:PASSWORD]", default_value = "", hide_default_value = true)]
    source_user: String,
    /// Its password. One that is not given is asked for.
    #[arg(long, value_name = "PASSWORD", env = "ORRERY_SOURCE_PASSWORD", hide_env_values = true)]
    source_password: Option<String>,
    /// A file with that password.
    #[arg(long, value_name = "FILE")]
    source_password_file: Option<PathBuf>,
    /// The proxy for endpoints of https.
    #[arg(long, value_name = "URL")]
    proxy_https: Option<String>,
    /// The proxy for endpoints of http.
    #[arg(long, value_name = "URL")]
    proxy_http: Option<String>,
    /// Addresses, networks and names that are reached without a proxy, with commas between them.
    #[arg(long, value_name = "LIST")]
    proxy_skip_range: Option<String>,
    /// Further authorities to trust, such as the proxy's own. The last one given counts.
    #[arg(long, value_name = "FILE", alias = "custom-ca-cert", overrides_with = "proxy_cert")]
    proxy_cert: Option<PathBuf>,
}

impl Flags {
    /// # Errors
    /// Names the flag and the file that can't be used.
    pub(super) fn read(&self) -> Result<Source, Failure> {
        let shown = self.source_cert.clone().zip(self.source_key.clone());
        check("source-cacert", self.source_cacert.as_deref(), shown)?;
        check("proxy-cert", self.proxy_cert.as_deref(), None)?;
        let (user, password) = base::tool::password::resolve(
            &self.source_user,
            self.source_password.as_deref(),
            self.source_password_file.as_deref(),
        )?;
        let has_tls = self.source_cacert.is_some() || self.source_cert.is_some();
        let endpoints = self.source_endpoints.iter().map(|endpoint| endpoint.trim());
        Ok(Source {
            endpoints: endpoints.filter(|it| !it.is_empty()).map(|it| url(it, has_tls)).collect(),
            authorities: content(self.source_cacert.as_deref())?,
            certificate: content(self.source_cert.as_deref())?,
            key: content(self.source_key.as_deref())?,
            user,
            password,
            proxy_https: self.proxy_https.clone().unwrap_or_default(),
            proxy_http: self.proxy_http.clone().unwrap_or_default(),
            proxy_skip_range: self.proxy_skip_range.clone().unwrap_or_default(),
            proxy_authorities: content(self.proxy_cert.as_deref())?,
            ..Source::default()
        })
    }
}

/// Here, where the files have names.
fn check(
    trusted_ca: &'static str,
    authorities: Option<&Path>,
    shown: Option<(PathBuf, PathBuf)>,
) -> Result<(), Failure> {
    let dialling = Dialling {
        shown: shown.map(|(cert, key)| Pair { cert, key }),
        trust: authorities.map_or(Trust::Anybody, |path| Trust::File(path.to_owned())),
        flags: DiallingFlags { cert: "source-cert", key: "source-key", trusted_ca },
    };
    dialling.config().map(drop).map_err(|error| match error.about() {
        Some(flag) => failed(format!("{flag}: {error}")),
        None => failed(error),
    })
}

fn content(path: Option<&Path>) -> Result<Bytes, Failure> {
    let Some(path) = path else { return Ok(Bytes::new()) };
    let unreadable = |error| failed(format!("open {}: {}", path.display(), plain(&error)));
    base::small_file::read_pem(path).map(Bytes::from).map_err(unreadable)
}

/// An endpoint may lack its scheme, as for etcdctl.
fn url(endpoint: &str, has_tls: bool) -> String {
    match (endpoint.contains("://"), has_tls) {
        (true, _) => endpoint.to_owned(),
        (false, true) => format!("https://{endpoint}"),
        (false, false) => format!("http://{endpoint}"),
    }
}
