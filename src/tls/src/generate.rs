//! Certificate generation: self-signed certificates, and a CA that issues others.

use std::{
    fs::DirBuilder,
    os::unix::fs::DirBuilderExt,
    path::Path,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use pem::{EncodeConfig, LineEnding, Pem};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, SigningKey,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject};

use super::{
    CertPair, Error, chain::Certificate, der, provider, read, verifier::verify_host, x509,
};

pub(super) const YEAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Certificates are backdated so that machines with slow clocks accept them.
const BACKDATE: Duration = Duration::from_secs(24 * 60 * 60);

/// The extended key usage of an issued certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    Server,
    Client,
    /// For peers, which act as both server and client.
    Both,
}

/// A CA that issues certificates for members and clients.
pub struct CertificateAuthority {
    pem: String,
    certificate: Certificate,
    issuer: Issuer<'static, KeyPair>,
    /// True if the CA has a subject key identifier that issued certificates can reference.
    has_key_identifier: bool,
    validity: Duration,
    is_new: bool,
}

impl CertificateAuthority {
    /// Opens `ca.crt` and `ca.key` in `dir`, which may come from another tool. Creates both if
    /// neither exists.
    ///
    /// # Errors
    /// Fails if a file is invalid or cannot be read or written.
    pub fn open_or_create(dir: &Path, years: u32) -> Result<CertificateAuthority, Error> {
        CertificateAuthority::open_named(dir, "ca", "orrery authority", YEAR * years)
    }

    /// Like [`Self::open_or_create`], for `NAME.crt` and `NAME.key`. A new CA gets `common_name`.
    pub fn open_named(
        dir: &Path,
        name: &str,
        common_name: &str,
        validity: Duration,
    ) -> Result<CertificateAuthority, Error> {
        let files = named_pair(dir, name);
        let is_new = !files.cert.exists() && !files.key.exists();
        if is_new {
            let key_pair = new_key()?;
            let mut params = ca_params(validity)?;
            params.distinguished_name.push(DnType::CommonName, common_name);
            let certificate = params.self_signed(&key_pair)?;
            write(&files.key, &key_pair.serialize_pem(), 0o600)?;
            write(&files.cert, &certificate.pem(), 0o644)?;
        }
        CertificateAuthority::open(&files, validity, is_new).map_err(|error| match error {
            Error::Read { path, error, .. } => Error::Write { path, error },
            Error::Content { path, reason, .. } => Error::InvalidCa { path, reason },
            Error::KeyMismatch { pair, .. } => {
                let reason = format!("is not the key of {}", pair.cert.display());
                Error::InvalidCa { path: pair.key, reason }
            }
            error => error,
        })
    }

    fn open(
        files: &CertPair,
        validity: Duration,
        is_new: bool,
    ) -> Result<CertificateAuthority, Error> {
        let certified = read::pair("", "", files, &provider())?;
        let invalid =
            |reason: &str| Error::InvalidCa { path: files.cert.clone(), reason: reason.to_owned() };
        let certificate = certified.cert.first().and_then(|first| Certificate::parse(first));
        let certificate = certificate.ok_or_else(|| invalid("x509: malformed certificate"))?;
        if !certificate.may_issue() {
            return Err(invalid("x509: certificate is not authorized to sign other certificates"));
        }
        let mut params = ca_params(validity)?;
        let key_identifier = x509::key_identifier(&certificate.der);
        let has_key_identifier = key_identifier.is_some();
        params.key_identifier_method =
            key_identifier.map_or(KeyIdMethod::Sha256, KeyIdMethod::PreSpecified);
        let key = KeyPair::try_from(&read::key("", &files.key)?)?;
        let issuer = Issuer::new(params, key);
        let pem = std::fs::read_to_string(&files.cert)
            .map_err(|error| Error::Write { path: files.cert.clone(), error })?;
        Ok(CertificateAuthority { pem, certificate, issuer, has_key_identifier, validity, is_new })
    }

    /// Sets the validity of the certificates to issue, which is otherwise that of a new CA.
    pub fn issuing_for(self, validity: Duration) -> CertificateAuthority {
        CertificateAuthority { validity, ..self }
    }

    /// Returns the CA certificate in PEM.
    pub fn certificate(&self) -> &str {
        &self.pem
    }

    /// Returns true if the CA was just created, and so signed none of the existing certificates.
    pub fn is_new(&self) -> bool {
        self.is_new
    }

    /// Issues a certificate, and writes `NAME.crt` and `NAME.key` to `dir`. It expires no later
    /// than the CA, so that its date shows how long it is accepted.
    pub fn issue(
        &self,
        dir: &Path,
        name: &str,
        hosts: &[String],
        usage: Usage,
    ) -> Result<CertPair, Error> {
        self.issue_in_group(dir, name, hosts, usage, None)
    }

    /// Like [`Self::issue`], with an organization, which Kubernetes treats as the user's group.
    pub fn issue_in_group(
        &self,
        dir: &Path,
        name: &str,
        hosts: &[String],
        usage: Usage,
        group: Option<&str>,
    ) -> Result<CertPair, Error> {
        let mut params = params(hosts, self.validity, usage)?;
        if self.is_valid() {
            params.not_after = params.not_after.min(self.expiry().into());
        }
        if let Some(group) = group {
            params.distinguished_name.push(DnType::OrganizationName, group);
        }
        params.distinguished_name.push(DnType::CommonName, name);
        params.use_authority_key_identifier_extension = self.has_key_identifier;
        let key = new_key()?;
        let certificate = self.fix_issuer(params.signed_by(&key, &self.issuer)?.der())?;
        let pair = named_pair(dir, name);
        write(&pair.key, &key.serialize_pem(), 0o600)?;
        write(&pair.cert, &pem(&certificate), 0o644)?;
        Ok(pair)
    }

    /// Returns true if this CA signed `cert` under the wrong issuer name, as earlier releases did
    /// with externally created CAs.
    pub fn has_wrong_issuer(&self, cert: &Path) -> bool {
        self.signed(cert).is_some_and(|certificate| certificate.issuer != self.certificate.subject)
    }

    /// Returns true if this CA signed the first certificate in the file `cert`.
    pub fn has_issued(&self, cert: &Path) -> bool {
        self.signed(cert).is_some()
    }

    /// Returns true if the CA's own certificate is currently valid.
    pub fn is_valid(&self) -> bool {
        self.certificate.is_valid_at(UnixTime::now())
    }

    /// Returns when the CA's own certificate expires.
    pub fn expiry(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs((*self.certificate.valid.end()).try_into().unwrap_or(0))
    }

    /// Returns true if the CA expires before the validity of a new certificate has passed.
    pub fn shortens_certificates(&self) -> bool {
        self.expiry() < SystemTime::now() + self.validity
    }

    /// Returns true if `bundle` has the CA's own certificate.
    pub(super) fn is_in(&self, bundle: &[Certificate]) -> bool {
        bundle.iter().any(|ca| ca.der == self.certificate.der)
    }

    /// Returns the validity of `cert` in whole years, rounded up, if this CA signed it.
    pub fn issued_years(&self, cert: &Path) -> Option<u32> {
        let (start, end) = self.signed(cert)?.valid.into_inner();
        let seconds = end.abs_diff(start).saturating_sub(BACKDATE.as_secs());
        seconds.div_ceil(YEAR.as_secs()).max(1).try_into().ok()
    }

    fn signed(&self, cert: &Path) -> Option<Certificate> {
        let certificate = Certificate::parse(&CertificateDer::from_pem_file(cert).ok()?)?;
        has_signed(&self.certificate, &certificate).then_some(certificate)
    }

    /// Replaces the issuer with the CA's exact subject bytes and signs the certificate again. rcgen
    /// re-encodes names and drops the parts it cannot represent.
    fn fix_issuer(&self, certificate: &[u8]) -> Result<Vec<u8>, Error> {
        /// Index of the issuer field, after version, serial number and algorithm.
        const ISSUER: usize = 3;
        let msg = "generated certificate is valid DER";
        let parts = der::content(certificate).and_then(der::raw_values).expect(msg);
        let (tbs, algorithm) = (parts[0], parts[1]);
        let mut tbs = der::content(tbs).and_then(der::raw_values).expect(msg);
        tbs[ISSUER] = &self.certificate.subject;
        let tbs = der::encode(der::SEQUENCE, &tbs.concat());
        let signature = self.issuer.key().sign(&tbs)?;
        // The leading 0 is the number of unused bits.
        let signature = der::encode(der::BIT_STRING, &[&[0], signature.as_slice()].concat());
        Ok(der::encode(der::SEQUENCE, &[&tbs, algorithm, &signature].concat()))
    }
}

/// Returns true if `certificate` has a signature by the key of `ca`.
pub(super) fn has_signed(ca: &Certificate, certificate: &Certificate) -> bool {
    ca.key.verify(&certificate.signature, provider().signature_verification_algorithms.all).is_ok()
}

fn named_pair(dir: &Path, name: &str) -> CertPair {
    CertPair { cert: dir.join(format!("{name}.crt")), key: dir.join(format!("{name}.key")) }
}

fn pem(certificate: &[u8]) -> String {
    let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
    pem::encode_config(&Pem::new("CERTIFICATE", certificate), config)
}

/// Returns true if the first certificate in a PEM file is currently valid for all `hosts`.
pub fn covers_hosts(cert: &Path, hosts: &[String]) -> bool {
    let Ok(certificate) = CertificateDer::from_pem_file(cert) else { return false };
    if !Certificate::parse(&certificate).is_some_and(|c| c.is_valid_at(UnixTime::now())) {
        return false;
    }
    hosts.iter().all(|host| {
        // Test a wildcard host with an arbitrary name that it matches.
        ServerName::try_from(host.replacen("*.", "any.", 1))
            .is_ok_and(|name| verify_host(&certificate, &name).is_ok())
    })
}

/// Returns `cert.pem` and `key.pem` in `dir`, generating them unless both exist.
pub(super) fn self_signed(dir: &Path, hosts: &[String], years: u32) -> Result<CertPair, Error> {
    let pair = CertPair { cert: dir.join("cert.pem"), key: dir.join("key.pem") };
    if pair.cert.exists() && pair.key.exists() {
        return Ok(pair);
    }
    let io_err = |error| Error::Write { path: dir.to_owned(), error };
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(io_err)?;
    let key = new_key()?;
    let mut params = params(hosts, YEAR * years, Usage::Both)?;
    params.distinguished_name.push(DnType::OrganizationName, "orrery");
    let certificate = params.self_signed(&key)?;
    write(&pair.key, &key.serialize_pem(), 0o600)?;
    write(&pair.cert, &certificate.pem(), 0o644)?;
    Ok(pair)
}

fn params(hosts: &[String], validity: Duration, usage: Usage) -> Result<CertificateParams, Error> {
    let mut params = CertificateParams::new(hosts)?;
    let now = SystemTime::now();
    params.not_before = (now - BACKDATE).into();
    params.not_after = (now + validity).into();
    params.distinguished_name = DistinguishedName::new();
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
    params.extended_key_usages = match usage {
        Usage::Server => vec![ExtendedKeyUsagePurpose::ServerAuth],
        Usage::Client => vec![ExtendedKeyUsagePurpose::ClientAuth],
        Usage::Both => {
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth]
        }
    };
    Ok(params)
}

fn ca_params(validity: Duration) -> Result<CertificateParams, Error> {
    let mut params = params(&[], validity, Usage::Both)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.extended_key_usages = Vec::new();
    Ok(params)
}

/// Writes a file atomically. Whoever could read the earlier one can read the new one.
pub(super) fn write(path: &Path, content: &str, mode: u32) -> Result<(), Error> {
    orrery_fs::write_keeping_access(path, content, mode)
        .map_err(|error| Error::Write { path: path.to_owned(), error })
}

/// Generates a P-256 key. rcgen's default is P-384, whose handshakes are several times slower, and
/// which cannot sign ES256 tokens.
fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn covers_hosts_until_expiry() {
        let dir = tempfile::tempdir().unwrap();
        let (file, hosts) = (dir.path().join("a.crt"), ["m1".to_owned()]);
        let key = new_key().unwrap();
        let mut params = params(&hosts, YEAR, Usage::Both).unwrap();
        let covers = |params: &CertificateParams, hosts: &[String]| {
            write(&file, &params.self_signed(&key).unwrap().pem(), 0o644).unwrap();
            covers_hosts(&file, hosts)
        };
        assert!(covers(&params, &hosts) && covers(&params, &[]));
        assert!(!covers(&params, &["m2".to_owned()]));
        params.not_after = (SystemTime::now() - BACKDATE / 2).into();
        assert!(!covers(&params, &hosts) && !covers(&params, &[]));
    }
}
