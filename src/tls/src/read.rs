//! Loading of certificates, private keys and CRLs.

use std::{io, path::Path};

use rustls::{
    crypto::CryptoProvider,
    pki_types::{
        CertificateDer, CertificateRevocationListDer, PrivateKeyDer,
        pem::{self, PemObject},
    },
    sign::CertifiedKey,
};

use super::{
    CertPair, Error,
    chain::{Certificate, Crl},
    der,
};

/// Locations of the system CA bundle, in Go's search order.
const SYSTEM_BUNDLES: [&str; 6] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/tls/cacert.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Loads a certificate chain and its private key.
///
/// # Errors
/// Fails if a file is unreadable or invalid. The error identifies the flag and file.
pub(super) fn pair(
    cert_flag: &'static str,
    key_flag: &'static str,
    pair: &CertPair,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, Error> {
    let chain = certificates(cert_flag, &pair.cert)?;
    certified_key((cert_flag, key_flag), pair, (chain, key(key_flag, &pair.key)?), provider)
}

/// Like [`pair`], given the contents of the two files.
pub(super) fn parse_pair(
    (cert_flag, key_flag): (&'static str, &'static str),
    pair: &CertPair,
    (cert, key): (&[u8], &[u8]),
    provider: &CryptoProvider,
) -> Result<CertifiedKey, Error> {
    let chain = parse_certs(cert_flag, &pair.cert, cert)?;
    let key = parse_key(key_flag, &pair.key, key)?;
    certified_key((cert_flag, key_flag), pair, (chain, key), provider)
}

fn certified_key(
    (cert_flag, key_flag): (&'static str, &'static str),
    pair: &CertPair,
    (chain, key): (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>),
    provider: &CryptoProvider,
) -> Result<CertifiedKey, Error> {
    let unsupported = || bad_file(key_flag, &pair.key, UNSUPPORTED_KEY.to_owned());
    let key = provider.key_provider.load_private_key(key).map_err(|_| unsupported())?;
    let malformed = |i: usize| bad_file(cert_flag, &pair.cert, malformed(i + 1));
    if let Some(i) = chain.iter().position(|certificate| der::sequence(certificate).is_none()) {
        return Err(malformed(i));
    }
    let certificate = chain.first().and_then(|first| Certificate::parse(first));
    let certificate = certificate.ok_or_else(|| malformed(0))?;
    if key.public_key().is_some_and(|info| info != certificate.key.info) {
        return Err(Error::KeyMismatch { flag: cert_flag, key_flag, pair: pair.clone() });
    }
    Ok(CertifiedKey::new(chain, key))
}

const UNSUPPORTED_KEY: &str = "unsupported private key: it must be RSA of 2048 to 8192 bits, ECDSA \
     on P-256, P-384 or P-521, or Ed25519";

/// Loads a bundle of trusted CAs.
pub(super) fn roots(flag: &'static str, path: &Path) -> Result<Vec<Certificate>, Error> {
    parse_roots(flag, path, &read_file(flag, path)?)
}

pub(super) fn parse_roots(
    flag: &'static str,
    path: &Path,
    bytes: &[u8],
) -> Result<Vec<Certificate>, Error> {
    let read = |(i, certificate): (usize, CertificateDer<'_>)| {
        Certificate::parse(&certificate).ok_or_else(|| bad_file(flag, path, malformed(i + 1)))
    };
    parse_certs(flag, path, bytes)?.into_iter().enumerate().map(read).collect()
}

pub(super) fn system_roots(flag: &'static str) -> Result<Vec<Certificate>, Error> {
    let bundle = SYSTEM_BUNDLES.iter().map(Path::new).find(|path| path.exists());
    let bundle = bundle.ok_or(Error::NoSystemCas { flag })?;
    // System bundles include very old certificates. Skip any that do not parse.
    let certificates = certificates(flag, bundle)?;
    let certificates: Vec<_> = certificates.iter().filter_map(|c| Certificate::parse(c)).collect();
    if certificates.is_empty() {
        return Err(Error::NoSystemCas { flag });
    }
    Ok(certificates)
}

/// Loads CRLs. etcd accepts only DER; PEM is also accepted here.
pub(super) fn crls(flag: &'static str, path: &Path) -> Result<Vec<Crl>, Error> {
    let bytes = read_file(flag, path)?;
    let mut lists = sections(flag, path, &bytes, "CRL")?;
    if lists.is_empty() {
        lists.push(CertificateRevocationListDer::from(bytes.as_slice()));
    }
    let unreadable = || bad_file(flag, path, "x509: malformed crl".to_owned());
    lists.iter().map(Crl::parse).collect::<Option<_>>().ok_or_else(unreadable)
}

fn certificates(flag: &'static str, path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    parse_certs(flag, path, &read_file(flag, path)?)
}

fn parse_certs(
    flag: &'static str,
    path: &Path,
    bytes: &[u8],
) -> Result<Vec<CertificateDer<'static>>, Error> {
    let certificates = sections(flag, path, bytes, "certificate")?;
    if !certificates.is_empty() {
        return Ok(certificates);
    }
    let reason = match key_form(bytes) {
        Some(_) => "holds no certificate, but a private key: the files may have been switched",
        None => "holds no certificate",
    };
    Err(bad_file(flag, path, reason.to_owned()))
}

pub(super) fn key(flag: &'static str, path: &Path) -> Result<PrivateKeyDer<'static>, Error> {
    parse_key(flag, path, &read_file(flag, path)?)
}

fn parse_key(
    flag: &'static str,
    path: &Path,
    bytes: &[u8],
) -> Result<PrivateKeyDer<'static>, Error> {
    PrivateKeyDer::from_pem_slice(&split_joined(bytes)).map_err(|error| {
        let reason = match key_form(bytes) {
            Some(KeyForm::Encrypted) => {
                "holds an encrypted private key; `openssl pkey` writes it without its passphrase"
                    .to_owned()
            }
            Some(KeyForm::Plain) => format!("private key {}", describe(&error)),
            None if contains(bytes, "-----BEGIN CERTIFICATE-----") => {
                "holds no private key, but a certificate: the files may have been switched"
                    .to_owned()
            }
            None => "holds no private key".to_owned(),
        };
        bad_file(flag, path, reason)
    })
}

/// Parses all PEM sections of type `T`. Fails if any is malformed.
pub(super) fn sections<T: PemObject>(
    flag: &'static str,
    path: &Path,
    bytes: &[u8],
    label: &str,
) -> Result<Vec<T>, Error> {
    let mut sections = Vec::new();
    for section in T::pem_slice_iter(&split_joined(bytes)) {
        let number = sections.len() + 1;
        let invalid =
            |error| bad_file(flag, path, format!("{label} {number} {}", describe(&error)));
        sections.push(section.map_err(invalid)?);
    }
    Ok(sections)
}

/// Inserts the missing newline between PEM files that were concatenated without one.
fn split_joined(bytes: &[u8]) -> Vec<u8> {
    const JOINED: &[u8] = b"----------BEGIN ";
    let (mut out, mut rest) = (Vec::with_capacity(bytes.len()), bytes);
    while let Some(i) = rest.windows(JOINED.len()).position(|part| part == JOINED) {
        let (before, after) = rest.split_at(i + "-----".len());
        out.extend_from_slice(before);
        out.push(b'\n');
        rest = after;
    }
    out.extend_from_slice(rest);
    out
}

enum KeyForm {
    Plain,
    Encrypted,
}

/// Returns the form of the private key in `pem`, if there is one.
fn key_form(pem: &[u8]) -> Option<KeyForm> {
    // The legacy format marks encryption in a header inside the section.
    let is_encrypted = contains(pem, "BEGIN ENCRYPTED PRIVATE KEY") || contains(pem, ",ENCRYPTED");
    let form = if is_encrypted { KeyForm::Encrypted } else { KeyForm::Plain };
    contains(pem, "PRIVATE KEY-----").then_some(form)
}

fn contains(bytes: &[u8], needle: &str) -> bool {
    bytes.windows(needle.len()).any(|part| part == needle.as_bytes())
}

/// Describes a PEM error as a predicate, to be appended to the section's name.
fn describe(error: &pem::Error) -> String {
    match error {
        pem::Error::MissingSectionEnd { .. } => "is truncated: missing END line".to_owned(),
        pem::Error::Base64Decode(_) => "is corrupt: invalid base64".to_owned(),
        pem::Error::IllegalSectionStart { .. } => "has an invalid BEGIN line".to_owned(),
        _ => format!("cannot be read: {error}"),
    }
}

fn malformed(number: usize) -> String {
    format!("certificate {number} cannot be read: x509: malformed certificate")
}

fn read_file(flag: &'static str, path: &Path) -> Result<Vec<u8>, Error> {
    orrery_input::small_file::read_pem(path).map_err(|error| Error::Read {
        flag,
        path: path.into(),
        error,
    })
}

/// Formats an OS error like Go: lowercase initial, without the error number.
pub(super) fn reason(error: &io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    let (first, rest) = text.split_at(text.chars().next().map_or(0, char::len_utf8));
    first.to_lowercase() + rest
}

fn bad_file(flag: &'static str, path: &Path, reason: String) -> Error {
    Error::Content { flag, path: path.into(), reason }
}
