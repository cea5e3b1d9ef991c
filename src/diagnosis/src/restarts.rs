//! Whether members can be restarted safely. Open connections outlive a change of certificates or
//! addresses, so a cluster may work only until its next restart.

use super::{Code, Finding, Severity::Warning, cluster::Cluster};

/// Findings whose advice restarts members that are healthy.
const ADVISE_RESTART: [Code; 9] = [
    Code::AuditEnded,
    Code::KeyFileChanged,
    Code::NoBackup,
    Code::NoTls,
    Code::NotEncrypted,
    Code::PeersUnverified,
    Code::ReleasesDiffer,
    Code::SecretWeak,
    Code::SharedCa,
];

/// Findings that keep a restarted member from returning.
const PREVENT_RESTART: [Code; 3] =
    [Code::CertificateUnloadable, Code::MasterKeyUnavailable, Code::ReconnectFails];

/// Reports each member to which a connected peer cannot open another connection.
pub(super) fn check(cluster: &Cluster<'_>) -> Vec<Finding> {
    let findings = cluster.members.iter().filter_map(|member| {
        let mut links =
            cluster.members.iter().filter_map(|from| Some((from, from.link(member.id)?)));
        let (from, link) = links.find(|(_, l)| l.error.is_empty() && !l.dial_error.is_empty())?;
        let message =
            format!("{} could not reconnect to {}: {}.", from.name, member.name, link.dial_error);
        let fix = "Undo or complete the change of certificates, CAs or peer URLs. Until then, a \
                   member that restarts may be cut off.";
        Some(Finding::new(Warning, Code::ReconnectFails, message, fix))
    });
    findings.collect()
}

/// Defers the advice to restart members while that would put the quorum at risk.
pub(super) fn defer_advice(cluster: &Cluster<'_>, findings: &mut [Finding]) {
    let condition = if cluster.absent_voters().next().is_some() {
        "Wait until all members are up. "
    } else if findings.iter().any(|finding| PREVENT_RESTART.contains(&finding.code)) {
        "Wait until all members could restart. "
    } else {
        return;
    };
    for finding in findings.iter_mut().filter(|finding| ADVISE_RESTART.contains(&finding.code)) {
        // A member that is refused for its release is not up until the advice is followed.
        if (finding.code, finding.severity) != (Code::ReleasesDiffer, Warning) {
            finding.fix.insert_str(0, condition);
        }
    }
}
