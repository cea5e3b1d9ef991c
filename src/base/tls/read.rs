//! Loading of certificates, private keys and CRLs.

use std::{
    io,
    path::{Path, PathBuf},
};

use rustls::{
    crypto::CryptoProvider,
    pki_types::{
        CertificateDer, CertificateRevocationListDer, PrivateKeyDer,
        pem::{self, PemObject},
    },
    sign::CertifiedKey,
};

use super::{
    Error, Pair,
    chain::{Certificate, List},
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
    pair: &Pair,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, Error> {
    let chain = certificates(cert_flag, &pair.cert)?;
    certified((cert_flag, key_flag), pair, (chain, key(key_flag, &pair.key)?), provider)
}

/// Like [`pair`], given the contents of the two files.
pub(super) fn pair_in(
    (cert_flag, key_flag): (&'static str, &'static str),
    pair: &Pair,
    (cert, key): (&[u8], &[u8]),
    provider: &CryptoProvider,
) -> Result<CertifiedKey, Error> {
    let chain = certificates_in(cert_flag, &pair.cert, cert)?;
    certified((cert_flag, key_flag), pair, (chain, key_of(key_flag, &pair.key, key)?), provider)
}

fn certified(
    (cert_flag, key_flag): (&'static str, &'static str),
    pair: &Pair,
    (chain, key): (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>),
    provider: &CryptoProvider,
) -> Result<CertifiedKey, Error> {
    let unfit = || content(key_flag, &pair.key, NO_SUCH_KEY.to_owned());
    let key = provider.key_provider.load_private_key(key).map_err(|_| unfit())?;
    let malformed = |at: usize| content(cert_flag, &pair.cert, malformed(at + 1));
    if let Some(at) = chain.iter().position(|certificate| der::sequence(certificate).is_none()) {
        return Err(malformed(at));
    }
    let certificate = chain.first().and_then(|first| Certificate::read(first));
    let certificate = certificate.ok_or_else(|| malformed(0))?;
    if key.public_key().is_some_and(|info| info != certificate.key.info) {
        return Err(Error::OtherKey { flag: cert_flag, key_flag, pair: pair.clone() });
    }
    Ok(CertifiedKey::new(chain, key))
}

const NO_SUCH_KEY: &str = "unsupported private key: it must be RSA of 2048 to 8192 bits, ECDSA \
     on P-256, P-384 or P-521, or Ed25519";

/// Loads a bundle of trusted CAs.
pub(super) fn authorities(flag: &'static str, path: &Path) -> Result<Vec<Certificate>, Error> {
    authorities_in(flag, path, &bytes(flag, path)?)
}

pub(super) fn authorities_in(
    flag: &'static str,
    path: &Path,
    bytes: &[u8],
) -> Result<Vec<Certificate>, Error> {
    let read = |(at, certificate): (usize, CertificateDer<'_>)| {
        Certificate::read(&certificate).ok_or_else(|| content(flag, path, malformed(at + 1)))
    };
    certificates_in(flag, path, bytes)?.into_iter().enumerate().map(read).collect()
}

pub(super) fn system_authorities(flag: &'static str) -> Result<Vec<Certificate>, Error> {
    let bundle = SYSTEM_BUNDLES.iter().map(Path::new).find(|path| path.exists());
    let bundle = bundle.ok_or(Error::NoSystemAuthorities { flag })?;
    // System bundles include very old certificates. Skip any that do not parse.
    let certificates = certificates(flag, bundle)?;
    let certificates: Vec<_> = certificates.iter().filter_map(|it| Certificate::read(it)).collect();
    if certificates.is_empty() {
        return Err(Error::NoSystemAuthorities { flag });
    }
    Ok(certificates)
}

/// Loads CRLs. etcd accepts only DER; PEM is also accepted here.
pub(super) fn revoked(flag: &'static str, path: &Path) -> Result<Vec<List>, Error> {
    let bytes = bytes(flag, path)?;
    let lists = sections(flag, path, &bytes, "CRL")?;
    let lists = if lists.is_empty() {
        vec![CertificateRevocationListDer::from(bytes.as_slice())]
    } else {
        lists
    };
    let unreadable = || content(flag, path, "x509: malformed crl".to_owned());
    lists.iter().map(List::read).collect::<Option<_>>().ok_or_else(unreadable)
}

fn certificates(flag: &'static str, path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    certificates_in(flag, path, &bytes(flag, path)?)
}

fn certificates_in(
    flag: &'static str,
    path: &Path,
    bytes: &[u8],
) -> Result<Vec<CertificateDer<'static>>, Error> {
    let certificates = sections(flag, path, bytes, "certificate")?;
    if !certificates.is_empty() {
        return Ok(certificates);
    }
    let what = match key_in(bytes) {
        Some(_) => "holds no certificate, but a private key: the files may have been switched",
        None => "holds no certificate",
    };
    Err(content(flag, path, what.to_owned()))
}

pub(super) fn key(flag: &'static str, path: &Path) -> Result<PrivateKeyDer<'static>, Error> {
    key_of(flag, path, &bytes(flag, path)?)
}

fn key_of(flag: &'static str, path: &Path, bytes: &[u8]) -> Result<PrivateKeyDer<'static>, Error> {
    PrivateKeyDer::from_pem_slice(&apart(bytes)).map_err(|error| {
        let what = match key_in(bytes) {
            Some(Kept::Encrypted) => {
                "holds an encrypted private key; `openssl pkey` writes it without its passphrase"
                    .to_owned()
            }
            Some(Kept::Open) => format!("private key {}", broken(&error)),
            None if contains(bytes, "-----BEGIN CERTIFICATE-----") => {
                "holds no private key, but a certificate: the files may have been switched"
                    .to_owned()
            }
            None => "holds no private key".to_owned(),
        };
        content(flag, path, what)
    })
}

/// Parses all PEM sections of type `T`. Fails if any is malformed.
fn sections<T: PemObject>(
    flag: &'static str,
    path: &Path,
    bytes: &[u8],
    what: &str,
) -> Result<Vec<T>, Error> {
    let mut sections = Vec::new();
    for section in T::pem_slice_iter(&apart(bytes)) {
        let number = sections.len() + 1;
        let broken = |error| content(flag, path, format!("{what} {number} {}", broken(&error)));
        sections.push(section.map_err(broken)?);
    }
    Ok(sections)
}

/// Inserts the missing newline between PEM files that were concatenated without one.
fn apart(bytes: &[u8]) -> Vec<u8> {
    const SEAM: &[u8] = b"----------BEGIN ";
    let (mut apart, mut rest) = (Vec::with_capacity(bytes.len()), bytes);
    while let Some(at) = rest.windows(SEAM.len()).position(|part| part == SEAM) {
        let (before, after) = rest.split_at(at + "-----".len());
        apart.extend_from_slice(before);
        apart.push(b'\n');
        rest = after;
    }
    apart.extend_from_slice(rest);
    apart
}

enum Kept {
    Open,
    Encrypted,
}

/// Returns the form of the private key in `pem`, if there is one.
fn key_in(pem: &[u8]) -> Option<Kept> {
    // The legacy format marks encryption in a header inside the section.
    let is_encrypted = contains(pem, "BEGIN ENCRYPTED PRIVATE KEY") || contains(pem, ",ENCRYPTED");
    let kept = if is_encrypted { Kept::Encrypted } else { Kept::Open };
    contains(pem, "PRIVATE KEY-----").then_some(kept)
}

fn contains(bytes: &[u8], words: &str) -> bool {
    bytes.windows(words.len()).any(|part| part == words.as_bytes())
}

/// Describes a PEM error as a predicate, to be appended to the section's name.
fn broken(error: &pem::Error) -> String {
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

fn bytes(flag: &'static str, path: &Path) -> Result<Vec<u8>, Error> {
    crate::small_file::read_pem(path).map_err(|error: io::Error| Error::Read {
        flag,
        path: PathBuf::from(path),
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

fn content(flag: &'static str, path: &Path, what: String) -> Error {
    Error::Content { flag, path: PathBuf::from(path), what }
}
