//! The end of validity of certificate files.

use std::path::Path;

use super::{chain::Certificate, generate::has_signed, read, x509};
use orrery_proto::connect::CertificateEnd;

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

/// Returns when the files of one side of a connection become unusable, by their flags. A chain ends
/// with its first certificate that expires. A CA bundle ends with the CA that signed one of the
/// chains, or else with its last. Unreadable files are left out.
pub fn file_expiries(files: &[(&str, impl AsRef<Path>)]) -> Vec<CertificateEnd> {
    let is_bundle = |flag: &str| flag.ends_with("ca-file") || flag == "cacert";
    let files = Vec::from_iter(
        files
            .iter()
            .map(|(flag, path)| (*flag, read::roots("", path.as_ref()).unwrap_or_default())),
    );
    let lifetime = |certificate: &Certificate| x509::lifetime(&certificate.der);
    let expiry = |(flag, certificates): &(&str, Vec<Certificate>)| {
        let of_issuers =
            files.iter().filter(|(flag, _)| !is_bundle(flag)).filter_map(|(_, chain)| {
                let issuers =
                    certificates.iter().filter(|ca| chain.iter().any(|c| has_signed(ca, c)));
                issuers.filter_map(lifetime).max()
            });
        let all = certificates.iter().filter_map(lifetime);
        let (end, lifetime) =
            if is_bundle(flag) { of_issuers.min().or(all.max()) } else { all.min() }?;
        Some(CertificateEnd { of: format!("--{flag}"), end, lifetime })
    };
    files.iter().filter_map(expiry).collect()
}
