//! The CAs of a certificate directory: one for servers and clients, and one for peers.
//!
//! They are separate because any certificate that the peer listeners trust can join the cluster as
//! a voter, which a client certificate must not allow.
//!
//! | file | contents |
//! | --- | --- |
//! | `ca.crt` | the client CA (key in `ca.key`), then the peer CA if created with it |
//! | `client-ca.crt` | `ca.crt` without the peer CA |
//! | `peer-ca.crt` | the peer CA (key in `peer-ca.key`), or a symlink to `ca.crt` if none |
//!
//! Scripts that pass `ca.crt` to both listeners therefore keep working.

use std::{fs, os::unix::fs::symlink, path::Path};

use super::{Authority, Error, generate::write, read};

/// The file for `--trusted-ca-file`.
pub const CLIENT_CA_FILE: &str = "client-ca.crt";

/// The file for `--peer-trusted-ca-file`.
pub const PEER_CA_FILE: &str = "peer-ca.crt";

const CA_FILE: &str = "ca.crt";

/// Signs the certificates of one cluster.
pub struct CaSet {
    clients: Authority,
    peers: Option<Authority>,
}

impl CaSet {
    /// All files that [`CaSet::open_or_create`] may create.
    pub const FILES: [&str; 5] = [CA_FILE, "ca.key", CLIENT_CA_FILE, PEER_CA_FILE, "peer-ca.key"];

    /// Opens the CAs in `dir`, creating both if there is no `ca.crt`. An existing `ca.crt` is never
    /// modified, and keeps signing for peers unless a peer CA exists or `separate` is set.
    ///
    /// # Errors
    /// Fails if a file is invalid or cannot be read or written.
    pub fn open_or_make(dir: &Path, years: u32, separate: bool) -> Result<CaSet, Error> {
        let clients = Authority::open_or_make(dir, years)?;
        let path = dir.join(PEER_CA_FILE);
        let failed = |error| Error::Write { path: path.clone(), error };
        // Copying the directory may have turned the symlink into a regular file.
        let is_shared = !dir.join("peer-ca.key").exists()
            && (!path.exists() || share_a_ca(&path, &dir.join(CA_FILE)));
        let peers = if is_shared && !separate && !clients.is_new() {
            if !path.exists() {
                symlink(CA_FILE, &path).map_err(failed)?;
            }
            None
        } else {
            if is_shared && path.exists() {
                fs::remove_file(&path).map_err(failed)?;
            }
            Some(Authority::open_or_make_as(dir, "peer-ca", "orrery peer CA", years)?)
        };
        let of_peers = peers.as_ref().map(Authority::certificate);
        if let Some(of_peers) = of_peers.filter(|_| clients.is_new()) {
            write(&dir.join(CA_FILE), &[clients.certificate(), of_peers].concat(), 0o644)?;
        }
        let all = clients.certificate();
        let of_clients = of_peers.map(|it| all.replace(it, "")).filter(|it| !it.trim().is_empty());
        let (of_clients, path) = (of_clients.as_deref().unwrap_or(all), dir.join(CLIENT_CA_FILE));
        if fs::read_to_string(&path).ok().as_deref() != Some(of_clients) {
            write(&path, of_clients, 0o644)?;
        }
        Ok(CaSet { clients, peers })
    }

    /// Returns the CA for server and client certificates.
    pub fn clients(&self) -> &Authority {
        &self.clients
    }

    /// Returns the CA for peer certificates.
    pub fn peers(&self) -> &Authority {
        self.peers.as_ref().unwrap_or(&self.clients)
    }

    /// Returns true if one CA signs both client and peer certificates.
    pub fn is_shared(&self) -> bool {
        self.peers.is_none()
    }
}

/// Returns true if two CA bundles have a CA in common; false if either is unreadable.
pub fn share_a_ca(one: &Path, other: &Path) -> bool {
    let [one, other] = [one, other].map(|path| read::authorities("", path).unwrap_or_default());
    one.iter().any(|ca| other.iter().any(|other| other.der == ca.der))
}
