//! The CAs of a certificate directory: one for servers and clients, and one for peers.
//!
//! They are separate because any certificate that the peer listeners trust can act as a member,
//! which a client certificate must not allow.
//!
//! | file | contents |
//! | --- | --- |
//! | `ca.crt` | the client CA (key in `ca.key`), then the peer CA if created with it |
//! | `client-ca.crt` | `ca.crt` without the peer CA |
//! | `peer-ca.crt` | the peer CA (key in `peer-ca.key`), or a symlink to `ca.crt` if none |
//!
//! Scripts that pass `ca.crt` to both listeners therefore keep working.

use std::{fs, os::unix::fs::symlink, path::Path};

use rustls::pki_types::CertificateDer;

use super::{
    CertificateAuthority, Error,
    generate::{YEAR, write},
    read,
};

/// The file for `--trusted-ca-file`.
pub const CLIENT_CA_FILE: &str = "client-ca.crt";

/// The file for `--peer-trusted-ca-file`.
pub const PEER_CA_FILE: &str = "peer-ca.crt";

const CA_FILE: &str = "ca.crt";
const PEER_KEY_FILE: &str = "peer-ca.key";

/// A new CA is valid for twice as long as its certificates, so that they can be renewed, and for at
/// least this many years.
const CA_YEARS_MIN: u32 = 20;

/// Signs the certificates of one cluster.
pub struct CaSet {
    clients: CertificateAuthority,
    peers: Option<CertificateAuthority>,
}

impl CaSet {
    /// All files that [`CaSet::open_or_create`] may create.
    pub const FILES: [&str; 5] = [CA_FILE, "ca.key", CLIENT_CA_FILE, PEER_CA_FILE, PEER_KEY_FILE];

    /// Opens the CAs in `dir`, creating both if there is no `ca.crt`. An existing `ca.crt` is never
    /// modified, and keeps signing for peers unless a peer CA exists or `separate` is set. `years`
    /// is the validity of the certificates to issue.
    ///
    /// # Errors
    /// Fails if a file is invalid or cannot be read or written, or the peer CA's key is missing.
    pub fn open_or_create(dir: &Path, years: u32, separate: bool) -> Result<CaSet, Error> {
        let clients = CertificateAuthority::open_or_create(dir, ca_years(years))?;
        let path = dir.join(PEER_CA_FILE);
        let io_err = |error| Error::Write { path: path.clone(), error };
        let is_shared = !has_peer_ca(dir, &clients)?;
        let peers = if is_shared && !separate && !clients.is_new() {
            if !path.exists() {
                symlink(CA_FILE, &path).map_err(io_err)?;
            }
            None
        } else {
            if is_shared && path.exists() {
                fs::remove_file(&path).map_err(io_err)?;
            }
            Some(peer_ca(dir, years)?)
        };
        let peer_pem = peers.as_ref().map(CertificateAuthority::certificate);
        if let Some(peer_pem) = peer_pem.filter(|_| clients.is_new()) {
            write(&dir.join(CA_FILE), &[clients.certificate(), peer_pem].concat(), 0o644)?;
        }
        let all = clients.certificate();
        let peer_cas = peer_pem.map(|pem| certificates(&path, pem)).transpose()?;
        let client_pem = peer_cas.map(|cas| without(all, &cas)).filter(|s| !s.trim().is_empty());
        let (client_pem, path) = (client_pem.as_deref().unwrap_or(all), dir.join(CLIENT_CA_FILE));
        if fs::read_to_string(&path).ok().as_deref() != Some(client_pem) {
            write(&path, client_pem, 0o644)?;
        }
        Ok(CaSet { clients, peers }.issuing_for(years))
    }

    /// Opens the CAs of a directory that has them, and leaves the files of trusted CAs alone.
    ///
    /// # Errors
    /// Fails if a file is invalid or cannot be read, or the peer CA's key is missing.
    pub fn open(dir: &Path, years: u32) -> Result<CaSet, Error> {
        let clients = CertificateAuthority::open_or_create(dir, ca_years(years))?;
        let peers = has_peer_ca(dir, &clients)?.then(|| peer_ca(dir, years)).transpose()?;
        Ok(CaSet { clients, peers }.issuing_for(years))
    }

    /// Sets the validity of the certificates to issue.
    pub fn issuing_for(self, years: u32) -> CaSet {
        let set = |ca: CertificateAuthority| ca.issuing_for(YEAR * years);
        CaSet { clients: set(self.clients), peers: self.peers.map(set) }
    }

    /// Returns the CA for server and client certificates.
    pub fn clients(&self) -> &CertificateAuthority {
        &self.clients
    }

    /// Returns the CA for peer certificates.
    pub fn peers(&self) -> &CertificateAuthority {
        self.peers.as_ref().unwrap_or(&self.clients)
    }

    /// Returns true if one CA signs both client and peer certificates.
    pub fn is_shared(&self) -> bool {
        self.peers.is_none()
    }
}

/// Returns whether the peers have their own CA. Fails if they do and its key is missing, because
/// they would reject a certificate from `clients`.
fn has_peer_ca(dir: &Path, clients: &CertificateAuthority) -> Result<bool, Error> {
    let (bundle, key) = (dir.join(PEER_CA_FILE), dir.join(PEER_KEY_FILE));
    if key.exists() {
        return Ok(true);
    }
    let roots = |name| read::roots("", &dir.join(name)).unwrap_or_default();
    let is_separate = match bundle.exists() {
        // Copying the directory may have turned the symlink into a regular file.
        true => !clients.is_in(&roots(PEER_CA_FILE)),
        false => {
            let client_cas = roots(CLIENT_CA_FILE);
            clients.is_in(&client_cas) && roots(CA_FILE).len() > client_cas.len()
        }
    };
    let reason = "is missing; the peers have their own CA, so return its key and certificate";
    if is_separate { Err(Error::InvalidCa { path: key, reason: reason.into() }) } else { Ok(false) }
}

fn peer_ca(dir: &Path, years: u32) -> Result<CertificateAuthority, Error> {
    CertificateAuthority::open_named(dir, "peer-ca", "orrery peer CA", YEAR * ca_years(years))
}

fn ca_years(certificate_years: u32) -> u32 {
    CA_YEARS_MIN.max(2 * certificate_years)
}

/// Parses `pem`, which was read from `path`.
fn certificates(path: &Path, pem: &str) -> Result<Vec<CertificateDer<'static>>, Error> {
    read::sections("", path, pem.trim_start_matches('\u{feff}').as_bytes(), "certificate")
}

/// Removes each certificate of `others` from `bundle`. There are several while a CA is replaced.
fn without(bundle: &str, others: &[CertificateDer<'static>]) -> String {
    let is_other = |block| {
        certificates(Path::new(""), block).is_ok_and(|all| all.iter().any(|c| others.contains(c)))
    };
    let blocks = bundle.split_inclusive("-----END CERTIFICATE-----");
    let kept = blocks.filter(|block| !is_other(block));
    kept.collect::<String>().trim_start().to_owned()
}

/// Returns true if two CA bundles have a CA in common; false if either is unreadable.
pub fn have_common_ca(a: &Path, b: &Path) -> bool {
    let [a, b] = [a, b].map(|path| read::roots("", path).unwrap_or_default());
    a.iter().any(|ca| b.iter().any(|other| other.der == ca.der))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removes_certificates_whatever_their_line_endings() {
        let pem =
            |body| format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n");
        let [client, peer, next_peer] = ["AAAA", "BBBB", "CCCC"].map(pem);
        let peers = format!("\u{feff}{next_peer}# old\n{}", peer.trim()).replace('\n', "\r\n");
        let joined = format!("{}{next_peer}", peer.trim());
        for peers in [peers, joined] {
            let peers = certificates(Path::new(""), &peers).unwrap();
            assert_eq!(without(&format!("{peer}{client}{next_peer}"), &peers), client);
        }
    }

    #[test]
    fn malformed_peer_bundle_leaves_client_cas_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        CaSet::open_or_create(dir.path(), 1, false).unwrap();
        let read = |name| fs::read_to_string(dir.path().join(name)).unwrap();
        let before = read(CLIENT_CA_FILE);
        let malformed = "-----BEGIN CERTIFICATE-----\n!\n-----END CERTIFICATE-----\n";
        fs::write(dir.path().join(PEER_CA_FILE), read(PEER_CA_FILE) + malformed).unwrap();

        let error = CaSet::open_or_create(dir.path(), 1, false).err().unwrap().to_string();
        assert!(error.contains(PEER_CA_FILE), "{error}");
        assert_eq!(read(CLIENT_CA_FILE), before);
    }
}
