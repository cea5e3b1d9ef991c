//! Findings about things outside a member's process that are hung or slow.

use crate::{Code, Finding, Severity::Warning, cluster::Cluster};
use orrery_proto::care::stalled_dependency::Kind;

pub(super) fn check(cluster: &Cluster<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (member, report) in cluster.reporting() {
        for stalled in report.care.iter().flat_map(|care| &care.stalled) {
            let Some(fix) = fix(stalled.kind()) else { continue };
            let message = format!("{}: {}.", member.name, stalled.description);
            findings.push(Finding::new(Warning, Code::DependencyStalled, message, fix));
        }
    }
    findings
}

/// Returns the advice, or `None` if another finding covers the dependency.
fn fix(kind: Kind) -> Option<&'static str> {
    Some(match kind {
        // See `audit-failing`.
        Kind::AuditDirectory => return None,
        Kind::AuditCopy => "Check the log collector. The files in --audit-log-dir have all lines.",
        Kind::BackupDirectory => "Check the volume of --backup-to.",
        Kind::LogOutput => "Check the log collector, or the volume of --log-outputs.",
        Kind::MasterKey => "Restore access to the master key before the member stops.",
        Kind::Dns => "Check the name servers of the member's host.",
        Kind::TraceCollector => "Check the collector, and --distributed-tracing-address.",
        Kind::TlsFiles | Kind::KeyFile => {
            "Check that volume. The member uses the files that it last loaded."
        }
        Kind::Unknown => "See the member's log.",
    })
}
