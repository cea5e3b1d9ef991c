//! Findings about certificates that expire, and TLS files that a member cannot load.

use std::collections::BTreeMap;

use super::{Code, Finding, Severity::Warning, cluster::Cluster, format_age};

/// How long before its expiry a certificate is reported.
const CERTIFICATE_NOTICE_SECONDS: i64 = 21 * 86_400;

/// A short-lived certificate is reported in this last fraction of its lifetime. Issuers renew after
/// a half or two thirds.
const NOTICE_DIVISOR: i64 = 4;

/// The advice for a certificate that has expired, or soon will.
pub(super) const REPLACE_CERTIFICATE: &str =
    "Renew it at its issuer, or with `orrery certs --renew --out DIR`. Members reload the files.";

const REPLACE_CA: &str = "Follow docs/operate/change-tls.md#replace-a-ca";

pub(super) fn check(cluster: &Cluster<'_>) -> Vec<Finding> {
    let unloadable = cluster.group_by(|report| &report.tls_errors).map(|(error, names)| {
        let message = format!("{names} could not restart with the current TLS files: {error}.");
        let fix = "Install the certificate together with its key, or put the earlier files back. \
                   Until then, the earlier ones stay in use.";
        Finding::new(Warning, Code::CertificateUnloadable, message, fix)
    });
    unloadable.chain(expiring(cluster)).collect()
}

/// Members often share a certificate, so there is one finding per flag and expiry time.
fn expiring(cluster: &Cluster<'_>) -> Vec<Finding> {
    let own = cluster.observation.certificates.iter().map(|end| ("this command", end));
    let members =
        cluster.reporting().flat_map(|(m, r)| r.certificates.iter().map(|end| (&*m.name, end)));
    let mut owners: BTreeMap<(i64, &str), Vec<&str>> = BTreeMap::new();
    for (name, certificate) in own.chain(members) {
        let left = certificate.end.saturating_sub(cluster.observation.now);
        let is_overdue = certificate.lifetime <= 0 || left < certificate.lifetime / NOTICE_DIVISOR;
        if left < CERTIFICATE_NOTICE_SECONDS && is_overdue {
            owners.entry((left, &certificate.of)).or_default().push(name);
        }
    }
    let finding = |((left, flag), names): ((i64, &str), Vec<&str>)| {
        let (code, when) = match format_age(left.unsigned_abs()) {
            age if left < 0 => (Code::CertificateExpired, format!("expired {age} ago")),
            age => (Code::CertificateExpiring, format!("expires in {age}")),
        };
        let message = format!("The certificate in {flag} of {} {when}.", names.join(", "));
        let is_ca = flag.ends_with("ca-file") || flag == "--cacert";
        Finding::new(Warning, code, message, if is_ca { REPLACE_CA } else { REPLACE_CERTIFICATE })
    };
    owners.into_iter().map(finding).collect()
}
