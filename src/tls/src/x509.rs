//! Accessors for certificate fields and public keys.

use x509_parser::{
    certificate::X509Certificate,
    extensions::{GeneralName, ParsedExtension},
    pem::Pem,
    prelude::FromDer,
    public_key::RSAPublicKey,
    x509::SubjectPublicKeyInfo,
};

/// A public key in its certificate encoding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublicKey {
    pub kind: KeyKind,
    /// A DER `RSAPublicKey`, an EC point, or a raw Ed25519 key.
    pub bits: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyKind {
    Rsa,
    Ecdsa,
    Ed25519,
}

/// Returns the subject's common name. As in Go, the last one wins if there are several.
pub fn subject_name(certificate: &[u8]) -> Option<String> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let name = certificate.subject().iter_common_name().last()?;
    Some(name.as_str().ok()?.to_owned())
}

/// Returns a certificate's expiry in Unix seconds.
pub fn expiry(certificate: &[u8]) -> Option<i64> {
    Some(X509Certificate::from_der(certificate).ok()?.1.validity().not_after.timestamp())
}

/// Returns the expiry of each certificate in a PEM file.
pub fn expiries(pem: &[u8]) -> impl Iterator<Item = i64> {
    Pem::iter_from_buffer(pem).map_while(Result::ok).filter_map(|block| expiry(&block.contents))
}

/// Returns a certificate's expiry and its lifetime, in seconds.
pub(super) fn lifetime(certificate: &[u8]) -> Option<(i64, i64)> {
    let validity = X509Certificate::from_der(certificate).ok()?.1.validity().clone();
    let end = validity.not_after.timestamp();
    Some((end, end - validity.not_before.timestamp()))
}

/// Returns the common name, and the host names and IP addresses, of the first certificate in `pem`.
pub fn names(pem: &[u8]) -> Option<(String, Vec<String>)> {
    use std::net::IpAddr;

    let block = Pem::iter_from_buffer(pem).next()?.ok()?;
    let (_, parsed) = X509Certificate::from_der(&block.contents).ok()?;
    let host = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(host) => Some(host.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            Some(v4.or(<[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()?.to_string())
        }
        _ => None,
    };
    let sans = parsed.subject_alternative_name().ok()?.into_iter();
    let hosts = sans.flat_map(|extension| &extension.value.general_names).filter_map(host);
    Some((subject_name(&block.contents)?, hosts.collect()))
}

/// Returns the URI SANs of a certificate.
pub(super) fn uris(certificate: &[u8]) -> Vec<String> {
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else { return Vec::new() };
    let names = parsed.subject_alternative_name().ok().flatten().into_iter();
    (names.flat_map(|extension| &extension.value.general_names))
        .filter_map(|name| if let GeneralName::URI(uri) = name { Some(*uri) } else { None })
        .map(str::to_owned)
        .collect()
}

/// Returns the subject key identifier, if present.
pub fn key_identifier(certificate: &[u8]) -> Option<Vec<u8>> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(identifier) => Some(identifier.0.to_vec()),
        _ => None,
    })
}

/// Returns the first public key in a PEM file: from a certificate, or in SPKI or PKCS #1 form.
pub fn public_key(pem: &[u8]) -> Option<PublicKey> {
    let mut sections = Pem::iter_from_buffer(pem).flatten();
    sections.find_map(|section| parse_section(&section.label, &section.contents))
}

fn parse_section(label: &str, der: &[u8]) -> Option<PublicKey> {
    match label {
        "CERTIFICATE" => from_spki(X509Certificate::from_der(der).ok()?.1.public_key()),
        "PUBLIC KEY" => from_spki(&SubjectPublicKeyInfo::from_der(der).ok()?.1),
        "RSA PUBLIC KEY" => {
            RSAPublicKey::from_der(der).ok()?;
            Some(PublicKey { kind: KeyKind::Rsa, bits: der.to_vec() })
        }
        _ => None,
    }
}

fn from_spki(info: &SubjectPublicKeyInfo<'_>) -> Option<PublicKey> {
    let kind = match info.algorithm.algorithm.to_id_string().as_str() {
        "1.2.840.113549.1.1.1" => KeyKind::Rsa,
        "1.2.840.10045.2.1" => KeyKind::Ecdsa,
        "1.3.101.112" => KeyKind::Ed25519,
        _ => return None,
    };
    Some(PublicKey { kind, bits: info.subject_public_key.data.to_vec() })
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ED25519};

    use super::*;

    #[test]
    fn last_common_name_wins() {
        for (names, expected) in [(&["u"][..], Some("u")), (&["u", "v"], Some("v")), (&[], None)] {
            let mut params = CertificateParams::default();
            params.distinguished_name = rcgen::DistinguishedName::new();
            params.distinguished_name.push(DnType::OrganizationName, "o");
            for name in names {
                params.distinguished_name.push(DnType::CommonName, *name);
            }
            let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
            assert_eq!(subject_name(certificate.der()).as_deref(), expected);
        }
        assert_eq!(subject_name(b"no certificate"), None);
    }

    #[test]
    fn reads_bare_and_certificate_public_keys() {
        for (algorithm, kind) in
            [(&PKCS_ECDSA_P256_SHA256, KeyKind::Ecdsa), (&PKCS_ED25519, KeyKind::Ed25519)]
        {
            let key = KeyPair::generate_for(algorithm).unwrap();
            let certificate = CertificateParams::default().self_signed(&key).unwrap();
            let bare = public_key(key.public_key_pem().as_bytes()).unwrap();
            assert_eq!(bare.kind, kind);
            assert_eq!(bare.bits, key.public_key_raw());
            assert_eq!(public_key(certificate.pem().as_bytes()), Some(bare));
            assert_eq!(public_key(key.serialize_pem().as_bytes()), None);
        }
        assert_eq!(public_key(b""), None);
    }
}
