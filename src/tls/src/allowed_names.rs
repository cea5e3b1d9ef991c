//! Allow lists of common names, hosts or URIs, checked in addition to the certificate chain.

use rustls::{
    Error,
    pki_types::{CertificateDer, ServerName},
};

use super::{
    UriPrefix,
    identity::{self, UriError},
    verifier::verify_host,
    x509,
};

/// Restricts which certificates from a trusted CA are accepted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AllowList {
    #[default]
    All,
    /// The common name must be in this list.
    Names(Vec<String>),
    /// The certificate must be valid for one of these host names or addresses.
    Hosts(Vec<String>),
    /// The certificate must have exactly one URI, at or below one of these. That replaces the
    /// checks of its host names and addresses.
    Uris(Vec<UriPrefix>),
}

impl AllowList {
    /// # Errors
    /// Fails if the certificate matches no entry.
    pub fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        let is_allowed = match self {
            AllowList::All => true,
            AllowList::Names(names) => {
                x509::subject_name(certificate).is_some_and(|name| names.contains(&name))
            }
            AllowList::Hosts(hosts) => hosts.iter().any(|host| {
                ServerName::try_from(host.as_str())
                    .is_ok_and(|host| verify_host(certificate, &host).is_ok())
            }),
            AllowList::Uris(prefixes) => {
                let uri = identity::uri(certificate)?;
                if prefixes.iter().any(|prefix| prefix.allows(&uri)) {
                    return Ok(());
                }
                return Err(UriError::NotAllowed(uri).into());
            }
        };
        if is_allowed {
            return Ok(());
        }
        Err(Error::General(NOT_ALLOWED.to_owned()))
    }
}

impl From<UriError> for Error {
    fn from(error: UriError) -> Error {
        Error::General(format!("{NOT_ALLOWED}: {error}"))
    }
}

/// Matches etcd's message.
const NOT_ALLOWED: &str = "client certificate authentication failed";
