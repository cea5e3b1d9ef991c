//! Making certificates: one that signs itself, and an authority with those it signs.

use std::{
    fs::{DirBuilder, OpenOptions},
    io::Write,
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use pem::{EncodeConfig, LineEnding, Pem};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, SigningKey,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject};

use super::{Error, Pair, chain::Certificate, der, provider, read, verifier::is_for, x509};

const YEAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Certificates are valid from a while ago, so that a machine whose clock is behind accepts them.
const BACKDATED: Duration = Duration::from_secs(24 * 60 * 60);

/// What a certificate may be used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    Server,
    Client,
    /// Peers dial each other, so theirs is shown both ways.
    Both,
}

/// Signs certificates for members and clients.
pub struct Authority {
    pem: String,
    certificate: Certificate,
    issuer: Issuer<'static, KeyPair>,
    /// Whether certificates can say by which key they are signed.
    has_key_identifier: bool,
    years: u32,
    is_new: bool,
}

impl Authority {
    /// Takes `ca.crt` and `ca.key` of the directory, even if they were made elsewhere; makes both
    /// if neither is there.
    ///
    /// # Errors
    /// Names the file that cannot be used.
    pub fn open_or_make(dir: &Path, years: u32) -> Result<Authority, Error> {
        Authority::open_or_make_as(dir, "ca", "orrery authority", years)
    }

    /// The same for the files `NAME.crt` and `NAME.key`. A new one gets this common name.
    pub(super) fn open_or_make_as(
        dir: &Path,
        name: &str,
        common_name: &str,
        years: u32,
    ) -> Result<Authority, Error> {
        let files =
            Pair { cert: dir.join(format!("{name}.crt")), key: dir.join(format!("{name}.key")) };
        let is_new = !files.cert.exists() && !files.key.exists();
        if is_new {
            let key_pair = KeyPair::generate()?;
            let mut params = authority_params(years)?;
            params.distinguished_name.push(DnType::CommonName, common_name);
            let certificate = params.self_signed(&key_pair)?;
            write(&files.key, &key_pair.serialize_pem(), 0o600)?;
            write(&files.cert, &certificate.pem(), 0o644)?;
        }
        Authority::open(&files, years, is_new).map_err(|error| match error {
            Error::Read { path, error, .. } => Error::Write { path, error },
            Error::Content { path, what, .. } => Error::Authority { path, what },
            Error::OtherKey { pair, .. } => {
                let what = format!("is not the key of {}", pair.cert.display());
                Error::Authority { path: pair.key, what }
            }
            error => error,
        })
    }

    fn open(files: &Pair, years: u32, is_new: bool) -> Result<Authority, Error> {
        let shown = read::pair("", "", files, &provider())?;
        let refused = |what: &str| {
            let (path, what) = (files.cert.clone(), what.to_owned());
            Error::Authority { path, what }
        };
        let certificate = shown.cert.first().and_then(|first| Certificate::read(first));
        let certificate = certificate.ok_or_else(|| refused("x509: malformed certificate"))?;
        if !certificate.may_issue() {
            return Err(refused("x509: certificate is not authorized to sign other certificates"));
        }
        let mut params = authority_params(years)?;
        let key_identifier = x509::key_identifier(&certificate.der);
        let has_key_identifier = key_identifier.is_some();
        params.key_identifier_method =
            key_identifier.map_or(KeyIdMethod::Sha256, KeyIdMethod::PreSpecified);
        let key = KeyPair::try_from(&read::key("", &files.key)?)?;
        let issuer = Issuer::new(params, key);
        let pem = std::fs::read_to_string(&files.cert)
            .map_err(|error| Error::Write { path: files.cert.clone(), error })?;
        Ok(Authority { pem, certificate, issuer, has_key_identifier, years, is_new })
    }

    /// The authority's own certificate, in PEM.
    pub fn certificate(&self) -> &str {
        &self.pem
    }

    /// Whether it was made just now, and so has signed nothing that is there already.
    pub fn is_new(&self) -> bool {
        self.is_new
    }

    /// Writes `NAME.crt` and `NAME.key` into `dir`.
    pub fn issue(
        &self,
        dir: &Path,
        name: &str,
        hosts: &[String],
        usage: Usage,
    ) -> Result<Pair, Error> {
        self.issue_in_group(dir, name, hosts, usage, None)
    }

    /// The same with an organization, which Kubernetes takes for the group of a user.
    pub fn issue_in_group(
        &self,
        dir: &Path,
        name: &str,
        hosts: &[String],
        usage: Usage,
        group: Option<&str>,
    ) -> Result<Pair, Error> {
        let mut params = params(hosts, self.years, usage)?;
        if let Some(group) = group {
            params.distinguished_name.push(DnType::OrganizationName, group);
        }
        params.distinguished_name.push(DnType::CommonName, name);
        params.use_authority_key_identifier_extension = self.has_key_identifier;
        let key = KeyPair::generate()?;
        let certificate = self.in_its_name(params.signed_by(&key, &self.issuer)?.der())?;
        let pair =
            Pair { cert: dir.join(format!("{name}.crt")), key: dir.join(format!("{name}.key")) };
        write(&pair.key, &key.serialize_pem(), 0o600)?;
        write(&pair.cert, &pem(&certificate), 0o644)?;
        Ok(pair)
    }

    /// Whether it has signed this certificate, but under another name than its own. Earlier
    /// releases did so where they had not made the authority themselves.
    pub fn has_signed_as_another(&self, cert: &Path) -> bool {
        let certificate = CertificateDer::from_pem_file(cert).ok();
        let certificate = certificate.and_then(|certificate| Certificate::read(&certificate));
        let algorithms = provider().signature_verification_algorithms.all;
        certificate.is_some_and(|certificate| {
            certificate.issuer != self.certificate.subject
                && self.certificate.key.check(&certificate.signature, algorithms).is_ok()
        })
    }

    /// The certificate with the authority's name exactly as in the authority's own, signed again.
    /// The library writes names anew, and loses what it has no place for.
    fn in_its_name(&self, certificate: &[u8]) -> Result<Vec<u8>, Error> {
        /// After the version, the serial number and the algorithm.
        const ISSUER: usize = 3;
        let own = "a certificate made just now is one";
        let parts = der::content(certificate).and_then(der::written).expect(own);
        let (signed, algorithm) = (parts[0], parts[1]);
        let mut signed = der::content(signed).and_then(der::written).expect(own);
        signed[ISSUER] = &self.certificate.subject;
        let signed = der::value(der::SEQUENCE, &signed.concat());
        let signature = self.issuer.key().sign(&signed)?;
        // No bit of the last byte is unused.
        let signature = der::value(der::BIT_STRING, &[&[0], signature.as_slice()].concat());
        Ok(der::value(der::SEQUENCE, &[&signed, algorithm, &signature].concat()))
    }
}

fn pem(certificate: &[u8]) -> String {
    let lines = EncodeConfig::new().set_line_ending(LineEnding::LF);
    pem::encode_config(&Pem::new("CERTIFICATE", certificate), lines)
}

/// Whether the first certificate of a PEM file is valid now, for all these hosts.
pub fn covers(cert: &Path, hosts: &[String]) -> bool {
    let Ok(certificate) = CertificateDer::from_pem_file(cert) else { return false };
    if !Certificate::read(&certificate).is_some_and(|it| it.is_valid_at(UnixTime::now())) {
        return false;
    }
    hosts.iter().all(|host| {
        // A wildcard covers itself if it covers a name that it stands for.
        ServerName::try_from(host.replacen("*.", "any.", 1))
            .is_ok_and(|name| is_for(&certificate, &name).is_ok())
    })
}

/// `cert.pem` and `key.pem` under `dir`, made unless both are there.
pub(super) fn self_signed(dir: &Path, hosts: &[String], years: u32) -> Result<Pair, Error> {
    let pair = Pair { cert: dir.join("cert.pem"), key: dir.join("key.pem") };
    if pair.cert.exists() && pair.key.exists() {
        return Ok(pair);
    }
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|error| Error::Write { path: dir.to_owned(), error })?;
    let key = KeyPair::generate()?;
    let mut params = params(hosts, years, Usage::Both)?;
    params.distinguished_name.push(DnType::OrganizationName, "orrery");
    let certificate = params.self_signed(&key)?;
    write(&pair.key, &key.serialize_pem(), 0o600)?;
    write(&pair.cert, &certificate.pem(), 0o644)?;
    Ok(pair)
}

fn params(hosts: &[String], years: u32, usage: Usage) -> Result<CertificateParams, Error> {
    let mut params = CertificateParams::new(hosts)?;
    let now = SystemTime::now();
    params.not_before = (now - BACKDATED).into();
    params.not_after = (now + YEAR * years).into();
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

fn authority_params(years: u32) -> Result<CertificateParams, Error> {
    let mut params = params(&[], years, Usage::Both)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.extended_key_usages = Vec::new();
    Ok(params)
}

/// Writes a new file and renames it, so that half a file is never read.
pub(super) fn write(path: &Path, content: &str, mode: u32) -> Result<(), Error> {
    let mut beside = path.as_os_str().to_owned();
    beside.push(".new");
    let beside = PathBuf::from(beside);
    let write = || {
        let _ = std::fs::remove_file(&beside);
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&beside)?;
        file.write_all(content.as_bytes())?;
        file.sync_all()?;
        std::fs::rename(&beside, path)
    };
    write().map_err(|error| Error::Write { path: path.to_owned(), error })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_covers_its_hosts_until_it_expires() {
        let dir = tempfile::tempdir().unwrap();
        let (file, hosts) = (dir.path().join("a.crt"), ["m1".to_owned()]);
        let key = KeyPair::generate().unwrap();
        let mut params = params(&hosts, 1, Usage::Both).unwrap();
        let covers = |params: &CertificateParams, hosts: &[String]| {
            write(&file, &params.self_signed(&key).unwrap().pem(), 0o644).unwrap();
            covers(&file, hosts)
        };
        assert!(covers(&params, &hosts) && covers(&params, &[]));
        assert!(!covers(&params, &["m2".to_owned()]));
        params.not_after = (SystemTime::now() - BACKDATED / 2).into();
        assert!(!covers(&params, &hosts) && !covers(&params, &[]));
    }
}
