//! The end of validity of certificate files.

use std::path::Path;

use super::x509;
use crate::{proto::connect::CertificateEnd, small_file};

/// The certificates that a member presents and trusts, beside those in its files.
#[derive(Clone, Debug, Default)]
pub struct LoadedCertificates {
    pub in_use: Vec<CertificateEnd>,
    /// The same as `in_use`, unless there are errors.
    pub in_files: Vec<CertificateEnd>,
    /// Why the files cannot be loaded. The member would not start with them.
    pub errors: Vec<String>,
}

impl FromIterator<LoadedCertificates> for LoadedCertificates {
    fn from_iter<I: IntoIterator<Item = LoadedCertificates>>(parts: I) -> LoadedCertificates {
        let mut all = LoadedCertificates::default();
        for part in parts {
            all.in_use.extend(part.in_use);
            all.in_files.extend(part.in_files);
            all.errors.extend(part.errors);
        }
        all
    }
}

/// Returns when the file that `flag` names becomes unusable, in Unix seconds. A chain ends with
/// its first certificate that expires, and a CA bundle with its last. `None` if it is unreadable.
pub fn file_expiry(flag: &str, path: &Path) -> Option<CertificateEnd> {
    let pem = small_file::read_pem(path).ok()?;
    let is_bundle = flag.ends_with("ca-file") || flag == "cacert";
    let all = x509::lifetimes(&pem);
    let (end, lifetime) = if is_bundle { all.max() } else { all.min() }?;
    Some(CertificateEnd { of: format!("--{flag}"), end, lifetime })
}
