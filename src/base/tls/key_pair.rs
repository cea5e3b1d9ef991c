//! Checks that a certificate, its key and a CA match.

use std::path::{Path, PathBuf};

use rustls::pki_types::UnixTime;

use super::{
    Allowed, Error, Pair, Usage,
    chain::{Authorities, Purpose},
    provider, read,
    verifier::Verifier,
};

/// A mismatch between a certificate, its key and its CA.
#[derive(Debug, thiserror::Error)]
pub enum Mismatch {
    #[error(transparent)]
    Unreadable(#[from] Error),
    #[error("{key} is not the key of {cert}", key = .0.key.display(), cert = .0.cert.display())]
    Key(Pair),
    #[error(
        "{cert} does not verify against {authority}: {why}",
        cert = pair.cert.display(),
        authority = authority.display()
    )]
    Authority { pair: Pair, authority: PathBuf, why: String },
}

impl Pair {
    /// Verifies that the key matches the certificate, and that the certificate chains to
    /// `authority` and is currently valid for `usage`.
    ///
    /// # Errors
    /// Fails with the names of the files that do not match.
    pub fn belongs_to(&self, authority: &Path, usage: Usage) -> Result<(), Mismatch> {
        let provider = provider();
        let shown = read::pair("cert", "key", self, &provider).map_err(|error| match error {
            Error::OtherKey { .. } => Mismatch::Key(self.clone()),
            error => Mismatch::Unreadable(error),
        })?;
        let certificates = read::authorities("cacert", authority)?;
        let authorities = Authorities { certificates, revoked: Vec::new() };
        let verifier = Verifier::new(authorities, Allowed::All, &provider);
        let purposes: &[Purpose] = match usage {
            Usage::Server => &[Purpose::Server],
            Usage::Client => &[Purpose::Client],
            Usage::Both => &[Purpose::Server, Purpose::Client],
        };
        let Some((first, others)) = shown.cert.split_first() else { return Ok(()) };
        for purpose in purposes {
            verifier.check(first, others, *purpose, UnixTime::now()).map_err(|error| {
                let (pair, authority) = (self.clone(), authority.to_owned());
                Mismatch::Authority { pair, authority, why: error.to_string() }
            })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::tls::Authority;

    #[test]
    fn files_that_were_not_made_together_are_found_out() {
        let (one, two) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        for folder in [&one, &two] {
            let authority = Authority::open_or_make(folder.path(), 1).unwrap();
            for (name, usage) in
                [("server", Usage::Server), ("client", Usage::Client), ("both", Usage::Both)]
            {
                authority.issue(folder.path(), name, &["m1".to_owned()], usage).unwrap();
            }
        }
        let pair = |folder: &TempDir, cert: &str, key: &str| Pair {
            cert: folder.path().join(format!("{cert}.crt")),
            key: folder.path().join(format!("{key}.key")),
        };
        #[track_caller]
        fn check(pair: &Pair, folder: &TempDir, usage: Usage, words: &str) {
            let found = pair.belongs_to(&folder.path().join("ca.crt"), usage);
            let found = found.err().map(|it| it.to_string()).unwrap_or_default();
            assert!(found.contains(words) && found.is_empty() == words.is_empty(), "{found}");
        }
        for (name, usage) in
            [("server", Usage::Server), ("client", Usage::Client), ("both", Usage::Both)]
        {
            check(&pair(&one, name, name), &one, usage, "");
            check(&pair(&one, name, name), &two, usage, "does not verify");
        }
        check(&pair(&one, "server", "client"), &one, Usage::Server, "is not the key of");
        check(&pair(&one, "client", "client"), &one, Usage::Server, "does not verify");
        check(&pair(&one, "server", "server"), &one, Usage::Both, "does not verify");
        check(&pair(&one, "no", "no"), &one, Usage::Both, "no such file");
    }
}
