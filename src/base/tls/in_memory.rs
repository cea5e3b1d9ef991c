//! TLS client configuration from in-memory certificates.

use std::{path::Path, sync::Arc};

use rustls::ClientConfig;

use super::{Error, Pair, client, provider, read};

/// Placeholder for the file name in error messages.
const GIVEN: &str = "(as given)";

/// PEM-encoded client credentials. Unused fields are empty.
#[derive(Clone, Copy, Default)]
pub struct Held<'a> {
    /// The trusted CAs. If empty, the system CAs are used.
    pub authorities: &'a [u8],
    /// Additional trusted CAs.
    pub further: &'a [u8],
    pub certificate: &'a [u8],
    pub key: &'a [u8],
}

impl Held<'_> {
    /// Builds a client configuration with the given ALPN protocol.
    ///
    /// # Errors
    /// Fails if a field is invalid. The error names the corresponding flag.
    pub fn config(&self, protocol: &[u8]) -> Result<Arc<ClientConfig>, Error> {
        let given = Path::new(GIVEN);
        let mut trusted = Vec::new();
        for (flag, pem) in [("source-cacert", self.authorities), ("proxy-cert", self.further)] {
            if !pem.is_empty() {
                trusted.extend(read::authorities_in(flag, given, pem)?);
            }
        }
        if self.authorities.is_empty() {
            match read::system_authorities("source-cacert") {
                Ok(known) => trusted.extend(known),
                Err(error) if trusted.is_empty() => return Err(error),
                Err(_) => {}
            }
        }
        let pair = Pair { cert: given.to_owned(), key: given.to_owned() };
        let (flags, pems) = (("source-cert", "source-key"), (self.certificate, self.key));
        let shown = (!self.certificate.is_empty() || !self.key.is_empty())
            .then(|| read::pair_in(flags, &pair, pems, &provider()));
        client::config(Some(trusted), shown.transpose()?, protocol)
    }
}
