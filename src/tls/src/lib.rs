//! TLS for client and peer connections. Certificates are self-signed, or loaded from files and
//! reloaded when those change.

pub mod address;
mod allowed_names;
mod build;
mod ca_set;
mod certificate;
pub mod chain;
mod client;
mod client_overlap;
pub mod der;
mod expiring;
mod expiry;
mod generate;
mod go_errors;
mod identity;
mod in_memory;
mod key_pair;
mod presented;
mod read;
mod reload;
mod skip_verify;
mod spiffe;
mod suites;
mod verifier;
pub mod x509;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use futures::future::BoxFuture;
use rustls::{ClientConfig, ServerConfig, SupportedProtocolVersion, crypto::CryptoProvider};

pub use allowed_names::AllowList;
use build::{client_config, server_config};
pub use ca_set::{CLIENT_CA_FILE, CaSet, PEER_CA_FILE, have_common_ca};
pub use client::{DialFlags, DialTls};
pub use client_overlap::clients_pass_as_peers;
pub use expiring::{Expiring, Expiry};
pub use expiry::{LoadedCertificates, file_expiries};
pub use generate::{CertificateAuthority, Usage, covers_hosts};
pub use go_errors::go_error;
pub use identity::{NameSource, UriPrefix};
pub use in_memory::InlineTls;
pub use key_pair::Mismatch;
use orrery_concurrency::dependency::{Dependency, Kind};
pub use presented::with_rejected_name;
use reload::Reloader;
pub use suites::Suites;
pub use x509::{KeyKind, PublicKey, public_key};

/// ALPN protocols of the client listener, in order of preference.
pub const CLIENT_PROTOCOLS: &[&[u8]] = &[b"h2", b"http/1.1"];

/// The source of the certificates for client or peer connections.
#[derive(Clone, Debug, PartialEq)]
pub enum Source {
    /// No TLS.
    None,
    Files(Box<TlsInfo>),
    /// Self-signed, and stored in the data directory.
    Automatic {
        years: u32,
        protocol: Protocol,
    },
}

/// A certificate chain and its key, in PEM files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertPair {
    pub cert: PathBuf,
    pub key: PathBuf,
}

#[derive(Clone, Debug, PartialEq)]
pub struct TlsInfo {
    /// The certificate presented on incoming connections.
    pub server: CertPair,
    /// The certificate presented on outgoing connections, if different.
    pub client: Option<CertPair>,
    pub trust: Trust,
    /// Requires client certificates even if no CA file is configured.
    pub client_cert_auth: bool,
    /// Certificate revocation list, in DER or PEM.
    pub crl: Option<PathBuf>,
    pub allowed: AllowList,
    /// What names the holder of a client certificate.
    pub name_source: NameSource,
    /// Verifies a connecting peer's address against its certificate. See [`address::check`].
    pub check_address: bool,
    pub protocol: Protocol,
    /// Used in error messages.
    pub flags: FlagNames,
}

/// The trust anchors for certificate verification.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Trust {
    /// The CAs in this file.
    File(PathBuf),
    /// The operating system's CAs.
    System,
    /// No verification: connections are encrypted but not authenticated.
    SkipVerify,
}

/// The enabled TLS versions and cipher suites.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Protocol {
    pub versions: Versions,
    pub suites: Suites,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Versions {
    #[default]
    Both,
    Only12,
    Only13,
}

/// Names of the flags that configure each file, without leading dashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlagNames {
    pub cert: &'static str,
    pub key: &'static str,
    pub client_cert: &'static str,
    pub client_key: &'static str,
    pub trusted_ca: &'static str,
    pub client_cert_auth: &'static str,
    pub crl: &'static str,
}

impl FlagNames {
    pub const CLIENTS: FlagNames = FlagNames {
        cert: "cert-file",
        key: "key-file",
        client_cert: "client-cert-file",
        client_key: "client-key-file",
        trusted_ca: "trusted-ca-file",
        client_cert_auth: "client-cert-auth",
        crl: "client-crl-file",
    };
    pub const PEERS: FlagNames = FlagNames {
        cert: "peer-cert-file",
        key: "peer-key-file",
        client_cert: "peer-client-cert-file",
        client_key: "peer-client-key-file",
        trusted_ca: "peer-trusted-ca-file",
        client_cert_auth: "peer-client-cert-auth",
        crl: "peer-crl-file",
    };
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Matches etcd's message.
    #[error("open {path}: {reason}", path = path.display(), reason = read::reason(error))]
    Read { flag: &'static str, path: PathBuf, error: std::io::Error },
    #[error("--{flag} {path}: {reason}", path = path.display())]
    Content { flag: &'static str, path: PathBuf, reason: String },
    /// etcd's message, extended with the file names.
    #[error(
        "--{flag} {cert}: tls: private key does not match public key (--{key_flag} {key})",
        cert = pair.cert.display(),
        key = pair.key.display()
    )]
    KeyMismatch { flag: &'static str, key_flag: &'static str, pair: CertPair },
    #[error("--{flag}: no system CA bundle found; specify a CA file")]
    NoSystemCas { flag: &'static str },
    #[error("failed to generate certificate: {0}")]
    Generate(#[from] rcgen::Error),
    /// The CA's files cannot be used for signing.
    #[error("{path}: {reason}", path = path.display())]
    InvalidCa { path: PathBuf, reason: String },
    #[error("{path}: {error}", path = path.display())]
    Write { path: PathBuf, error: std::io::Error },
    #[error("{0}")]
    Rustls(#[from] rustls::Error),
}

impl Error {
    /// Returns the responsible flag if the message does not already name it.
    pub fn flag(&self) -> Option<String> {
        match self {
            Error::Read { flag, .. } => Some(format!("--{flag}")),
            Error::Content { .. }
            | Error::KeyMismatch { .. }
            | Error::NoSystemCas { .. }
            | Error::Generate(_)
            | Error::InvalidCa { .. }
            | Error::Write { .. }
            | Error::Rustls(_) => None,
        }
    }
}

/// TLS configuration for incoming connections. Cheap to clone.
#[derive(Clone)]
pub struct ServerTls(Arc<Reloader<ServerConfig>>);

impl ServerTls {
    /// Loads the configuration. `protocols` are offered by ALPN in order of preference.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid. The error identifies the flag and file.
    pub fn load(files: &TlsInfo, protocols: &[&[u8]]) -> Result<ServerTls, Error> {
        let protocols: Vec<Vec<u8>> = protocols.iter().map(|name| name.to_vec()).collect();
        let (mut paths, files) = (files.paths(&files.server), files.clone());
        paths.extend(files.client.iter().flat_map(|pair| [pair.cert.clone(), pair.key.clone()]));
        let certificates = files.certificates();
        let build = move || {
            let mut config = server_config(&files)?;
            config.alpn_protocols.clone_from(&protocols);
            Ok(config)
        };
        Ok(ServerTls(Arc::new(Reloader::new(paths, certificates, Box::new(build))?)))
    }

    /// Reloads changed files as a handshake would, and returns which certificates are then in use.
    pub async fn certificates(&self) -> LoadedCertificates {
        self.current().await;
        self.0.certificates()
    }

    /// Returns the configuration for the next handshake, from the last valid version of the files.
    pub fn current(&self) -> BoxFuture<'static, Arc<ServerConfig>> {
        Box::pin(Arc::clone(&self.0).current())
    }
}

/// TLS configuration for outgoing peer connections. Cheap to clone.
#[derive(Clone)]
pub struct ClientTls(Arc<Reloader<ClientConfig>>);

impl ClientTls {
    /// # Errors
    /// Fails if a file is unreadable or invalid. The error identifies the flag and file.
    pub fn load(files: &TlsInfo, protocols: &[&[u8]]) -> Result<ClientTls, Error> {
        let protocols: Vec<Vec<u8>> = protocols.iter().map(|name| name.to_vec()).collect();
        let (paths, files) = (files.paths(files.client_pair()), files.clone());
        let build = move || {
            let mut config = client_config(&files)?;
            config.alpn_protocols.clone_from(&protocols);
            Ok(config)
        };
        Ok(ClientTls(Arc::new(Reloader::new(paths, Vec::new(), Box::new(build))?)))
    }

    /// Returns the configuration for the next handshake, from the last valid version of the files.
    pub fn current(&self) -> BoxFuture<'static, Arc<ClientConfig>> {
        Box::pin(Arc::clone(&self.0).current())
    }
}

impl TlsInfo {
    /// Uses a self-signed certificate for `hosts` in `dir`, generating it if missing. As in etcd,
    /// peers with such certificates do not verify each other.
    pub fn automatic(
        dir: &Path,
        hosts: &[String],
        years: u32,
        protocol: Protocol,
        flags: FlagNames,
    ) -> Result<TlsInfo, Error> {
        let server = generate::self_signed(dir, hosts, years)?;
        Ok(TlsInfo {
            server,
            client: None,
            trust: Trust::SkipVerify,
            client_cert_auth: false,
            crl: None,
            allowed: AllowList::All,
            name_source: NameSource::CommonName,
            check_address: false,
            protocol,
            flags,
        })
    }

    pub fn client_pair(&self) -> &CertPair {
        self.client.as_ref().unwrap_or(&self.server)
    }

    /// Returns the certificate and CA files with their flags; none if they were generated.
    fn certificates(&self) -> Vec<(&'static str, PathBuf)> {
        let mut all = vec![(self.flags.cert, self.server.cert.clone())];
        all.extend(self.client.iter().map(|pair| (self.flags.client_cert, pair.cert.clone())));
        match &self.trust {
            Trust::File(ca) => all.push((self.flags.trusted_ca, ca.clone())),
            Trust::System => (),
            Trust::SkipVerify => all.clear(),
        }
        all
    }

    fn paths(&self, pair: &CertPair) -> Vec<PathBuf> {
        let mut paths = vec![pair.cert.clone(), pair.key.clone()];
        if let Trust::File(path) = &self.trust {
            paths.push(path.clone());
        }
        paths.extend(self.crl.clone());
        paths
    }
}

impl Versions {
    pub fn supported(self) -> Vec<&'static SupportedProtocolVersion> {
        match self {
            Versions::Both => vec![&rustls::version::TLS13, &rustls::version::TLS12],
            Versions::Only12 => vec![&rustls::version::TLS12],
            Versions::Only13 => vec![&rustls::version::TLS13],
        }
    }
}

fn files_dependency() -> Dependency {
    Dependency::new(Kind::TlsFiles, "the volume of the TLS files")
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// Returns whether the other side ended a connection with a TLS alert.
pub fn is_alert(error: &std::io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(rustls::Error::AlertReceived(_)))
}

#[cfg(test)]
mod tests;
