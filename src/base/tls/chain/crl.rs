//! Certificate revocation lists (CRLs).

use std::collections::HashSet;

use rustls::pki_types::{CertificateRevocationListDer, SignatureVerificationAlgorithm};
use x509_parser::{
    extensions::ParsedExtension, prelude::FromDer, revocation_list::CertificateRevocationList,
    x509::X509Version,
};

use super::{
    Refusal,
    certificate::{Certificate, Signature},
};
use crate::tls::der;

/// The serial numbers revoked by one issuer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct List {
    issuer: Vec<u8>,
    signature: Signature,
    numbers: HashSet<Vec<u8>>,
}

impl List {
    /// Parses a CRL. Returns `None` if it is malformed or unsupported, such as a delta CRL.
    pub fn read(bytes: &CertificateRevocationListDer<'_>) -> Option<List> {
        let (rest, list) = CertificateRevocationList::from_der(bytes).ok()?;
        let is_known = list.extensions().iter().all(|it| match it.parsed_extension() {
            ParsedExtension::IssuingDistributionPoint(point) => !point.indirect_crl,
            _ => !it.critical,
        });
        if !rest.is_empty() || list.version() != Some(X509Version::V2) || !is_known {
            return None;
        }
        let [_, algorithm, _] = &der::sequence(bytes)?[..] else { return None };
        let numbers = list.iter_revoked_certificates().map(|it| it.serial().to_bytes_be());
        Some(List {
            issuer: list.issuer().as_raw().to_vec(),
            signature: Signature {
                algorithm: algorithm.data.to_vec(),
                message: list.tbs_cert_list.as_ref().to_vec(),
                bits: list.signature_value.data.to_vec(),
            },
            numbers: numbers.collect(),
        })
    }

    /// Checks `certificate` if it has the same issuer as the CRL, which must have signed the CRL.
    ///
    /// # Errors
    /// Fails if the certificate is revoked or the CRL's signature is invalid.
    pub fn check(
        &self,
        certificate: &Certificate,
        issuer: Option<&Certificate>,
        algorithms: &[&dyn SignatureVerificationAlgorithm],
    ) -> Result<(), Refusal> {
        if self.issuer != certificate.issuer {
            return Ok(());
        }
        if issuer.is_some_and(|issuer| issuer.key.check(&self.signature, algorithms).is_err()) {
            return Err(Refusal::ForgedList);
        }
        if self.numbers.contains(&certificate.serial) { Err(Refusal::Revoked) } else { Ok(()) }
    }
}
