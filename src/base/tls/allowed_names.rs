//! What a certificate must name, beyond being signed by the right authority.

use rustls::{
    Error,
    pki_types::{CertificateDer, ServerName},
};

use super::{verifier::is_for, x509};

/// Which certificates of the trusted authority are let in.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Allowed {
    #[default]
    All,
    /// Those with one of these common names.
    Names(Vec<String>),
    /// Those that are valid for one of these host names or addresses.
    Hosts(Vec<String>),
}

impl Allowed {
    /// # Errors
    /// The certificate names none that is let in.
    pub fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        let is_allowed = match self {
            Allowed::All => true,
            Allowed::Names(names) => {
                x509::subject_name(certificate).is_some_and(|name| names.contains(&name))
            }
            Allowed::Hosts(hosts) => hosts.iter().any(|host| {
                ServerName::try_from(host.as_str())
                    .is_ok_and(|host| is_for(certificate, &host).is_ok())
            }),
        };
        if is_allowed {
            return Ok(());
        }
        Err(Error::General(NOT_ALLOWED.to_owned()))
    }
}

/// In etcd's words.
const NOT_ALLOWED: &str = "client certificate authentication failed";
