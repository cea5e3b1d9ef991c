//! Extraction of subject alternative names (SANs) from certificates.

use std::net::IpAddr;

use rustls::pki_types::CertificateDer;
use x509_parser::{extensions::GeneralName, prelude::FromDer, prelude::X509Certificate};

/// A certificate's IP and DNS SANs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Hosts {
    pub addresses: Vec<IpAddr>,
    pub names: Vec<String>,
}

/// Returns the certificate's SANs, or `None` if it cannot be parsed.
pub(super) fn hosts(certificate: &CertificateDer<'_>) -> Option<Hosts> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let mut hosts = Hosts::default();
    let Some(extension) = parsed.subject_alternative_name().ok()? else { return Some(hosts) };
    for name in &extension.value.general_names {
        match name {
            GeneralName::DNSName(name) => hosts.names.push((*name).to_owned()),
            GeneralName::IPAddress(bytes) => hosts.addresses.extend(parse_ip(bytes)),
            _ => {}
        }
    }
    Some(hosts)
}

pub(super) fn parse_ip(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}
