//! TLS to a server with certificates that are held in memory, not in files.

use std::{path::Path, sync::Arc};

use rustls::ClientConfig;

use super::{Error, Pair, client, provider, read};

/// In messages, where the name of a file would be.
const GIVEN: &str = "(as given)";

/// All in PEM, and empty where there is none.
#[derive(Clone, Copy, Default)]
pub struct Held<'a> {
    /// Whose certificates count; without any, those that the operating system knows.
    pub authorities: &'a [u8],
    /// Those that count besides.
    pub further: &'a [u8],
    pub certificate: &'a [u8],
    pub key: &'a [u8],
}

impl Held<'_> {
    /// For the protocol that is named in the handshake.
    ///
    /// # Errors
    /// Says which of them cannot be used, and why.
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
