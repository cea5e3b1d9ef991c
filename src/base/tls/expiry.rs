//! The end of validity of certificate files.

use std::path::Path;

use super::x509;
use crate::{proto::connect::CertificateEnd, small_file};

/// Returns when the file that `flag` names becomes unusable, in Unix seconds. A chain ends with
/// its first certificate that expires, and a CA bundle with its last. `None` if it is unreadable.
pub fn file_expiry(flag: &str, path: &Path) -> Option<CertificateEnd> {
    let pem = small_file::read_pem(path).ok()?;
    let is_bundle = flag.ends_with("ca-file") || flag == "cacert";
    let end = if is_bundle { x509::expiries(&pem).max() } else { x509::expiries(&pem).min() }?;
    Some(CertificateEnd { of: format!("--{flag}"), end })
}
