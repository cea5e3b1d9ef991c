//! Parsing of the X.509 certificate fields needed for verification.

use rustls::pki_types::SubjectPublicKeyInfoDer;
use x509_parser::{
    certificate::{X509Certificate, X509CertificateParser},
    extensions::{BasicConstraints, ExtendedKeyUsage, KeyUsage, X509Extension},
    nom::Parser,
    oid_registry as oid,
    prelude::FromDer,
    x509::X509Version,
};

use super::names::{Constraints, Name};
use crate::{der, x509};

/// A parsed certificate. Names and signatures stay DER-encoded; no other form is needed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The complete encoding.
    pub der: Vec<u8>,
    pub subject: Vec<u8>,
    pub issuer: Vec<u8>,
    pub serial: Vec<u8>,
    /// The validity period in Unix seconds, inclusive.
    pub valid: std::ops::RangeInclusive<i64>,
    pub key: Key,
    pub signature: Signature,
    pub version: X509Version,
    /// The basic constraints extension, if present.
    pub basic: Option<BasicConstraints>,
    /// True unless the key usage extension excludes certificate signing.
    pub may_sign: bool,
    /// The extended key usages; `None` if unrestricted.
    pub purposes: Option<Purposes>,
    /// The SAN extension, raw and parsed.
    pub sans: Option<(Vec<u8>, Vec<Name>)>,
    pub constraints: Option<Constraints>,
    /// True if there is an unhandled critical extension.
    pub has_unhandled: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Key {
    /// The `SubjectPublicKeyInfo`, which contains the other two fields.
    pub info: SubjectPublicKeyInfoDer<'static>,
    /// The `AlgorithmIdentifier`, without its DER header.
    pub algorithm: Vec<u8>,
    pub bits: Vec<u8>,
}

/// An issuer's signature, with the signed data and the algorithm.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Signature {
    /// The `AlgorithmIdentifier`, without its DER header.
    pub algorithm: Vec<u8>,
    pub message: Vec<u8>,
    pub bits: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Purposes {
    pub server: bool,
    pub client: bool,
}

impl Certificate {
    /// Parses a DER certificate. Returns `None` if it is malformed.
    pub fn parse(bytes: &[u8]) -> Option<Certificate> {
        let mut parser = X509CertificateParser::new().with_deep_parse_extensions(false);
        let (rest, parsed) = parser.parse(bytes).ok()?;
        // The outer algorithm must match the signed one, and bit strings must be whole bytes.
        let well_formed = parsed.signature == parsed.signature_algorithm
            && parsed.signature_value.unused_bits == 0
            && parsed.public_key().subject_public_key.unused_bits == 0;
        if !rest.is_empty() || !well_formed {
            return None;
        }
        // x509-parser does not check the tags of these fields, which the signature does not cover.
        let [_, algorithm, bits] = &der::raw_values(der::content(bytes)?)?[..] else { return None };
        if !bits.starts_with(&[der::BIT_STRING]) {
            return None;
        }
        let valid = parsed.validity();
        let mut certificate = Certificate {
            der: bytes.to_vec(),
            subject: parsed.subject().as_raw().to_vec(),
            issuer: parsed.issuer().as_raw().to_vec(),
            serial: parsed.serial.to_bytes_be(),
            valid: valid.not_before.timestamp()..=valid.not_after.timestamp(),
            key: Key::parse(&parsed)?,
            signature: Signature {
                algorithm: der::content(algorithm)?.to_vec(),
                message: parsed.tbs_certificate.as_ref().to_vec(),
                bits: parsed.signature_value.data.to_vec(),
            },
            version: parsed.version(),
            basic: None,
            may_sign: true,
            purposes: None,
            sans: None,
            constraints: None,
            has_unhandled: false,
        };
        // Only v3 certificates may have extensions, and each at most once.
        let extensions = parsed.extensions_map().ok()?;
        if parsed.version() != X509Version::V3 && !extensions.is_empty() {
            return None;
        }
        parsed.extensions().iter().try_for_each(|extension| certificate.add_ext(extension))?;
        Some(certificate)
    }

    fn add_ext(&mut self, extension: &X509Extension<'_>) -> Option<()> {
        let (id, value) = (&extension.oid, extension.value);
        if *id == oid::OID_X509_EXT_BASIC_CONSTRAINTS {
            self.basic = Some(exact(BasicConstraints::from_der(value))?);
        } else if *id == oid::OID_X509_EXT_KEY_USAGE {
            let usage = exact(KeyUsage::from_der(value))?;
            self.may_sign = usage.flags == 0 || usage.key_cert_sign();
        } else if *id == oid::OID_X509_EXT_EXTENDED_KEY_USAGE {
            let usage = exact(ExtendedKeyUsage::from_der(value))?;
            let purposes = Purposes { server: usage.server_auth, client: usage.client_auth };
            self.purposes = (!usage.any).then_some(purposes);
        } else if *id == oid::OID_X509_EXT_SUBJECT_ALT_NAME {
            let names = Name::parse(value)?;
            self.has_unhandled |= extension.critical && names.is_empty();
            self.sans = Some((value.to_vec(), names));
        } else if *id == oid::OID_X509_EXT_NAME_CONSTRAINTS {
            let (constraints, all_known) = Constraints::parse(value)?;
            self.has_unhandled |= extension.critical && !all_known;
            self.constraints = Some(constraints);
        } else if !IGNORED_EXTENSIONS.contains(id) {
            self.has_unhandled |= extension.critical;
        }
        Some(())
    }

    /// Returns the common name, for error messages.
    pub fn name(&self) -> String {
        x509::subject_name(&self.der).unwrap_or_default()
    }
}

/// Known extensions that do not affect verification. Any policy is acceptable unless a CA requires
/// one, and that takes the policy constraints extension, which is unhandled.
const IGNORED_EXTENSIONS: &[oid::Oid<'static>] = &[
    oid::OID_X509_EXT_CERTIFICATE_POLICIES,
    oid::OID_X509_EXT_POLICY_MAPPINGS,
    oid::OID_X509_EXT_INHIBIT_ANY_POLICY,
    oid::OID_X509_EXT_CRL_DISTRIBUTION_POINTS,
];

impl Key {
    fn parse(certificate: &X509Certificate<'_>) -> Option<Key> {
        let info = certificate.public_key();
        let [algorithm, _] = &der::sequence(info.raw)?[..] else { return None };
        Some(Key {
            info: info.raw.to_vec().into(),
            algorithm: algorithm.data.to_vec(),
            bits: info.subject_public_key.data.to_vec(),
        })
    }
}

/// Returns the parsed value if there is no trailing data.
fn exact<T, E>(parsed: Result<(&[u8], T), E>) -> Option<T> {
    parsed.ok().filter(|(rest, _)| rest.is_empty()).map(|(_, value)| value)
}
