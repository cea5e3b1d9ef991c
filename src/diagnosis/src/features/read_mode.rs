//! Findings about members that cannot use the cluster's read mode.

use crate::{Code, Finding, Severity::Warning, cluster::Cluster};

const FIX: &str = "Reads are correct, but slower. Check the members' time daemons and \
                   --clock-error-bound, or run `orrery read-mode set read-index`.";

pub(super) fn check(cluster: &Cluster<'_>) -> Vec<Finding> {
    // Without a quorum, no read mode works, and another finding says so.
    let members = cluster.reporting().filter(|(member, _)| cluster.follows(member) == Some(true));
    let findings = members.filter_map(|(member, report)| {
        let reads = report.care.as_ref()?.reads.as_ref().filter(|r| !r.fallback.is_empty())?;
        let (name, mode) = (&member.name, reads.mode().name());
        let message = format!("{name} cannot use {mode}: {}.", reads.fallback);
        Some(Finding::new(Warning, Code::ReadModeFallback, message, FIX))
    });
    findings.collect()
}
