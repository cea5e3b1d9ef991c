//! TLS to a server that is not one of our members.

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

/// How to connect to a server, by the flags that say so.
#[derive(Clone, Debug, PartialEq)]
pub struct Dialling {
    /// What is shown to the server, if anything.
    pub shown: Option<Pair>,
    pub trust: Trust,
    /// For messages.
    pub flags: DiallingFlags,
}

/// The flags that named the files, without their dashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiallingFlags {
    pub cert: &'static str,
    pub key: &'static str,
    pub trusted_ca: &'static str,
}

impl Dialling {
    /// For gRPC, which is named in the handshake.
    ///
    /// # Errors
    /// Names the flag and the file that cannot be used.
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

/// Without authorities, any server is accepted.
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
