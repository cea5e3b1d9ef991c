//! TLS client configuration for servers outside the cluster.

use std::sync::Arc;

use rustls::{
    ClientConfig,
    client::danger::ServerCertVerifier,
    sign::{CertifiedKey, SingleCertAndKey},
};

use super::{
    AllowList, CertPair, Error, Trust,
    chain::{Certificate, TrustStore},
    provider, read, skip_verify,
    verifier::Verifier,
};

/// TLS options for connecting to an external server.
#[derive(Clone, Debug, PartialEq)]
pub struct DialTls {
    /// The client certificate, if any.
    pub cert: Option<CertPair>,
    pub trust: Trust,
    /// Used in error messages.
    pub flags: DialFlags,
}

/// Names of the flags that configure each file, without leading dashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DialFlags {
    pub cert: &'static str,
    pub key: &'static str,
    pub trusted_ca: &'static str,
}

impl DialTls {
    /// Builds a configuration for gRPC, with ALPN `h2`.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid. The error identifies the flag and file.
    pub fn config(&self) -> Result<Arc<ClientConfig>, Error> {
        let flags = self.flags;
        let roots = match &self.trust {
            Trust::File(path) => Some(read::roots(flags.trusted_ca, path)?),
            Trust::System => Some(read::system_roots(flags.trusted_ca)?),
            Trust::SkipVerify => None,
        };
        let read = |pair| read::pair(flags.cert, flags.key, pair, &provider());
        config(roots, self.cert.as_ref().map(read).transpose()?, b"h2")
    }
}

/// Builds a client configuration. Skips server verification if `roots` is `None`.
pub(super) fn config(
    roots: Option<Vec<Certificate>>,
    cert: Option<CertifiedKey>,
    protocol: &[u8],
) -> Result<Arc<ClientConfig>, Error> {
    let provider = provider();
    let verifier: Arc<dyn ServerCertVerifier> = match roots {
        Some(roots) => {
            let store = TrustStore { roots, crls: Vec::new() };
            Arc::new(Verifier::new(store, AllowList::All, &provider))
        }
        None => Arc::new(skip_verify::SkipVerifier::new(&provider)),
    };
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match cert {
        None => builder.with_no_client_auth(),
        Some(cert) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(cert))),
    };
    config.alpn_protocols = vec![protocol.to_vec()];
    Ok(Arc::new(config))
}
