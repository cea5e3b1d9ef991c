//! The finding about audit logs that stay empty.

use crate::{
    Code, Finding,
    Severity::{Note, Warning},
    cluster::Cluster,
};

pub(super) fn check(cluster: &Cluster<'_>) -> Option<Finding> {
    let statuses = || cluster.reporting().filter_map(|(_, r)| r.care.as_ref()?.audit.as_ref());
    let is_enabled = statuses().any(|status| status.config.as_ref().is_some_and(|c| c.enabled));
    // A log from before a restore has its own finding.
    if is_enabled
        || statuses().all(|status| status.directory.is_empty())
        || statuses().any(|status| status.has_ended())
    {
        return None;
    }
    // Records show that it was enabled, and that someone has turned it off on purpose.
    let (severity, state) = match statuses().any(|status| status.sequence > 0) {
        true => (Note, "has been disabled"),
        false => (Warning, "has never been enabled"),
    };
    let message = format!("No change is logged in --audit-log-dir, because auditing {state}.");
    Some(Finding::new(severity, Code::AuditDisabled, message, "Run `orrery audit enable`."))
}
