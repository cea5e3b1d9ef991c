//! TLS client configuration from in-memory certificates.

use std::{path::Path, sync::Arc};

use rustls::ClientConfig;

use super::{CertPair, Error, client, provider, read};

/// Placeholder for the file name in error messages.
const INLINE_PATH: &str = "(as given)";

/// PEM-encoded client credentials. Unused fields are empty.
#[derive(Clone, Copy, Default)]
pub struct InlineTls<'a> {
    /// The trusted CAs. If empty, the system CAs are used.
    pub cas: &'a [u8],
    /// Additional trusted CAs.
    pub extra_cas: &'a [u8],
    pub certificate: &'a [u8],
    pub key: &'a [u8],
}

impl InlineTls<'_> {
    /// Builds a client configuration with the given ALPN protocol.
    ///
    /// # Errors
    /// Fails if a field is invalid. The error names the corresponding flag.
    pub fn config(&self, protocol: &[u8]) -> Result<Arc<ClientConfig>, Error> {
        let path = Path::new(INLINE_PATH);
        let mut roots = Vec::new();
        for (flag, pem) in [("source-cacert", self.cas), ("proxy-cert", self.extra_cas)] {
            if !pem.is_empty() {
                roots.extend(read::parse_roots(flag, path, pem)?);
            }
        }
        if self.cas.is_empty() {
            match read::system_roots("source-cacert") {
                Ok(system) => roots.extend(system),
                Err(error) if roots.is_empty() => return Err(error),
                Err(_) => {}
            }
        }
        let pair = CertPair { cert: path.to_owned(), key: path.to_owned() };
        let (flags, pems) = (("source-cert", "source-key"), (self.certificate, self.key));
        let cert = (!self.certificate.is_empty() || !self.key.is_empty())
            .then(|| read::parse_pair(flags, &pair, pems, &provider()));
        client::config(Some(roots), cert.transpose()?, protocol)
    }
}
