//! TLS client configuration for servers outside the cluster.

use std::sync::Arc;

use rustls::{
    ClientConfig,
    client::danger::ServerCertVerifier,
    sign::{CertifiedKey, SingleCertAndKey},
};

use super::{
    Allowed, Error, Pair, Trust,
    chain::{Authorities, Certificate},
    provider, read, skip_verify,
    verifier::Verifier,
};

/// TLS options for connecting to an external server.
#[derive(Clone, Debug, PartialEq)]
pub struct Dialling {
    /// The client certificate, if any.
    pub shown: Option<Pair>,
    pub trust: Trust,
    /// Used in error messages.
    pub flags: DiallingFlags,
}

/// Names of the flags that configure each file, without leading dashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiallingFlags {
    pub cert: &'static str,
    pub key: &'static str,
    pub trusted_ca: &'static str,
}

impl Dialling {
    /// Builds a configuration for gRPC, with ALPN `h2`.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid. The error identifies the flag and file.
    pub fn config(&self) -> Result<Arc<ClientConfig>, Error> {
        let flags = self.flags;
        let certificates = match &self.trust {
            Trust::File(path) => Some(read::authorities(flags.trusted_ca, path)?),
            Trust::System => Some(read::system_authorities(flags.trusted_ca)?),
            Trust::Anybody => None,
        };
        let read = |pair| read::pair(flags.cert, flags.key, pair, &provider());
        config(certificates, self.shown.as_ref().map(read).transpose()?, b"h2")
    }
}

/// Builds a client configuration. Skips server verification if `roots` is `None`.
pub(super) fn config(
    authorities: Option<Vec<Certificate>>,
    shown: Option<CertifiedKey>,
    protocol: &[u8],
) -> Result<Arc<ClientConfig>, Error> {
    let provider = provider();
    let verifier: Arc<dyn ServerCertVerifier> = match authorities {
        Some(certificates) => {
            let authorities = Authorities { certificates, revoked: Vec::new() };
            Arc::new(Verifier::new(authorities, Allowed::All, &provider))
        }
        None => Arc::new(skip_verify::Accept::new(&provider)),
    };
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match shown {
        None => builder.with_no_client_auth(),
        Some(shown) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(shown))),
    };
    config.alpn_protocols = vec![protocol.to_vec()];
    Ok(Arc::new(config))
}
