//! Health findings shown at the top of the overview page.

use super::{overview::PageData, tenants};

/// Replication lag, in entries, above which a member is reported as lagging.
pub(super) const LAG_MAX: u64 = 5000;

/// Quota usage, in percent, at which the store is reported as nearly full.
const FULL_PERCENT: u64 = 80;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Severity {
    /// Client requests are being rejected.
    Bad,
    Warn,
    Good,
}

impl Severity {
    /// Returns the CSS class and the heading.
    pub(super) fn class_and_heading(self) -> (&'static str, &'static str) {
        match self {
            Severity::Bad => ("bad", "✕ Not serving"),
            Severity::Warn => ("warn", "! Needs attention"),
            Severity::Good => ("good", "✓ Cluster is healthy"),
        }
    }
}

/// Returns all findings, most severe first.
pub(super) fn findings(data: &PageData) -> Vec<(Severity, String)> {
    let PageData { status, regions, admin, throughput, .. } = data;
    let mut findings = Vec::new();
    let mut error = |text: String| findings.push((Severity::Bad, text));
    if !regions.leader_answered {
        error("This member cannot reach a leader: writes fail and reads may be stale.".to_owned());
    }
    for alarm in status.alarms.iter() {
        let kind = alarm.kind.name();
        error(format!("Member {} has an active {kind} alarm: writes are rejected.", alarm.member));
    }
    let mut warn = |text: String| findings.push((Severity::Warn, text));
    for member in regions.members.iter().filter(|_| regions.leader_answered) {
        let name = member.display_name();
        match member.role_name(regions.leader) {
            _ if !member.connected => warn(format!("{name} is not connected to the leader.")),
            "learner" => warn(format!("{name} is a learner and does not vote yet.")),
            _ if member.lag > LAG_MAX => warn(format!("{name} is {} entries behind.", member.lag)),
            _ => {}
        }
    }
    for member in &admin.members {
        if !member.damage.is_empty() {
            warn(format!("{} has corrupt data: {}.", member.name, member.damage));
        }
        for problem in member.backup.iter().flat_map(|backup| backup.problems()) {
            warn(format!("Backup: {problem}."));
        }
    }
    let configured = admin.members.iter().any(|m| !m.backup_to.is_empty());
    if configured && regions.leader_answered && admin.members.iter().all(|m| m.backup.is_none()) {
        warn("Backup is configured on other members but not running on the leader.".to_owned());
    }
    let quota = u64::try_from(status.quota_bytes).ok();
    let percent = quota.and_then(|quota| (status.sizes.on_disk * 100).checked_div(quota));
    if let Some(percent @ FULL_PERCENT..) = percent {
        warn(format!("The store uses {percent} % of its quota."));
    }
    tenants::warnings(throughput).for_each(warn);
    findings
}
