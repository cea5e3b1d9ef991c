//! The end of validity of certificate files.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use tokio::time::timeout;

use super::{files_dependency, x509};
use crate::{dependency::single_flight::SingleFlight, proto::connect::CertificateEnd, small_file};

/// Leaves time for the rest of a member's report.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the [`file_expiry`] of this member's `files`, which must be the same in every call.
/// If their volume does not respond, returns none and reports it as a stalled dependency.
pub async fn file_expiries(files: Vec<(&'static str, PathBuf)>) -> Vec<CertificateEnd> {
    static READS: SingleFlight<Vec<CertificateEnd>> = SingleFlight::new("tls-expiry");
    if files.is_empty() {
        return Vec::new();
    }
    let read = move || files.iter().filter_map(|(flag, path)| file_expiry(flag, path)).collect();
    let Ok(Ok(ends)) = timeout(READ_TIMEOUT, READS.run(files_dependency(), read)).await else {
        files_dependency().report("responds too slowly to check their expiry".to_owned());
        return Vec::new();
    };
    ends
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
