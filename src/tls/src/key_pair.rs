//! Checks that a certificate, its key and a CA match.

use std::path::{Path, PathBuf};

use rustls::pki_types::UnixTime;

use super::{
    AllowList, CertPair, Error, Usage,
    chain::{Purpose, TrustStore},
    provider, read,
    verifier::Verifier,
};

/// A mismatch between a certificate, its key and its CA.
#[derive(Debug, thiserror::Error)]
pub enum Mismatch {
    #[error(transparent)]
    Unreadable(#[from] Error),
    #[error("{key} is not the key of {cert}", key = .0.key.display(), cert = .0.cert.display())]
    Key(CertPair),
    #[error(
        "{cert} does not verify against {ca}: {reason}",
        cert = pair.cert.display(),
        ca = ca.display()
    )]
    Ca { pair: CertPair, ca: PathBuf, reason: String },
}

impl CertPair {
    /// Verifies that the key matches the certificate, and that the certificate chains to
    /// `ca` and is currently valid for `usage`.
    ///
    /// # Errors
    /// Fails with the names of the files that do not match.
    pub fn verify(&self, ca: &Path, usage: Usage) -> Result<(), Mismatch> {
        let provider = provider();
        let certified =
            read::pair("cert", "key", self, &provider).map_err(|error| match error {
                Error::KeyMismatch { .. } => Mismatch::Key(self.clone()),
                error => Mismatch::Unreadable(error),
            })?;
        let roots = read::roots("cacert", ca)?;
        let store = TrustStore { roots, crls: Vec::new() };
        let verifier = Verifier::new(store, AllowList::All, &provider);
        let purposes: &[Purpose] = match usage {
            Usage::Server => &[Purpose::Server],
            Usage::Client => &[Purpose::Client],
            Usage::Both => &[Purpose::Server, Purpose::Client],
        };
        let Some((leaf, chain)) = certified.cert.split_first() else { return Ok(()) };
        for purpose in purposes {
            verifier.verify(leaf, chain, *purpose, UnixTime::now()).map_err(|error| {
                let (pair, ca) = (self.clone(), ca.to_owned());
                Mismatch::Ca { pair, ca, reason: error.to_string() }
            })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::CertificateAuthority;

    #[test]
    fn detects_mismatched_files() {
        let (one, two) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        let usages = [("server", Usage::Server), ("client", Usage::Client), ("both", Usage::Both)];
        for dir in [&one, &two] {
            let ca = CertificateAuthority::open_or_create(dir.path(), 1).unwrap();
            for (name, usage) in usages {
                ca.issue(dir.path(), name, &["m1".to_owned()], usage).unwrap();
            }
        }
        let pair = |dir: &TempDir, cert: &str, key: &str| CertPair {
            cert: dir.path().join(format!("{cert}.crt")),
            key: dir.path().join(format!("{key}.key")),
        };
        #[track_caller]
        fn check(pair: &CertPair, dir: &TempDir, usage: Usage, expected: &str) {
            let err = pair.verify(&dir.path().join("ca.crt"), usage);
            let err = err.err().map(|e| e.to_string()).unwrap_or_default();
            assert!(err.contains(expected) && err.is_empty() == expected.is_empty(), "{err}");
        }
        for (name, usage) in usages {
            check(&pair(&one, name, name), &one, usage, "");
            check(&pair(&one, name, name), &two, usage, "does not verify");
        }
        check(&pair(&one, "server", "client"), &one, Usage::Server, "is not the key of");
        check(&pair(&one, "client", "client"), &one, Usage::Server, "does not verify");
        check(&pair(&one, "server", "server"), &one, Usage::Both, "does not verify");
        check(&pair(&one, "no", "no"), &one, Usage::Both, "no such file");
    }
}
