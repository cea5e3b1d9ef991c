//! Certificate revocation lists (CRLs).

use std::collections::HashSet;

use rustls::pki_types::{CertificateRevocationListDer, SignatureVerificationAlgorithm};
use x509_parser::{
    extensions::ParsedExtension, prelude::FromDer, revocation_list::CertificateRevocationList,
    x509::X509Version,
};

use super::{
    CertError,
    certificate::{Certificate, Signature},
};
use crate::der;

/// The serial numbers revoked by one issuer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Crl {
    issuer: Vec<u8>,
    signature: Signature,
    serials: HashSet<Vec<u8>>,
}

impl Crl {
    /// Parses a CRL. Returns `None` if it is malformed or unsupported, such as a delta CRL.
    pub fn parse(bytes: &CertificateRevocationListDer<'_>) -> Option<Crl> {
        let (rest, crl) = CertificateRevocationList::from_der(bytes).ok()?;
        let supported = crl.extensions().iter().all(|ext| match ext.parsed_extension() {
            ParsedExtension::IssuingDistributionPoint(point) => !point.indirect_crl,
            _ => !ext.critical,
        });
        if !rest.is_empty() || crl.version() != Some(X509Version::V2) || !supported {
            return None;
        }
        let [_, algorithm, _] = &der::sequence(bytes)?[..] else { return None };
        let serials = crl.iter_revoked_certificates().map(|cert| cert.serial().to_bytes_be());
        Some(Crl {
            issuer: crl.issuer().as_raw().to_vec(),
            signature: Signature {
                algorithm: algorithm.data.to_vec(),
                message: crl.tbs_cert_list.as_ref().to_vec(),
                bits: crl.signature_value.data.to_vec(),
            },
            serials: serials.collect(),
        })
    }

    /// Checks `certificate` if it has the same issuer as the CRL. That CA must have signed the CRL.
    ///
    /// # Errors
    /// Fails if the certificate is revoked or the CRL's signature is invalid.
    pub fn check(
        &self,
        certificate: &Certificate,
        issuer: Option<&Certificate>,
        algorithms: &[&dyn SignatureVerificationAlgorithm],
    ) -> Result<(), CertError> {
        if self.issuer != certificate.issuer {
            return Ok(());
        }
        if issuer.is_some_and(|issuer| issuer.key.verify(&self.signature, algorithms).is_err()) {
            return Err(CertError::BadCrlSignature);
        }
        if self.serials.contains(&certificate.serial) { Err(CertError::Revoked) } else { Ok(()) }
    }
}
