//! Whether all is well, and if not, why: what the top of the page says.

use super::{overview::Found, tenants};

/// Entries that a member may lack before it counts as behind.
pub(super) const LAG_MAX: u64 = 5000;

/// The part of the quota, in hundredths, from which the store counts as nearly full.
const FULL_PERCENT: u64 = 80;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Grade {
    /// Clients are refused.
    Bad,
    Warn,
    Good,
}

impl Grade {
    /// Its class in the style, and its heading.
    pub(super) fn words(self) -> (&'static str, &'static str) {
        match self {
            Grade::Bad => ("bad", "✕ Not serving"),
            Grade::Warn => ("warn", "! Needs attention"),
            Grade::Good => ("good", "✓ All is well"),
        }
    }
}

/// The worst first.
pub(super) fn findings(
    Found { status, regions, care, throughput, .. }: &Found,
) -> Vec<(Grade, String)> {
    let mut found = Vec::new();
    if !regions.leader_answered {
        found.push((
            Grade::Bad,
            "This member reaches no leader: it cannot write, nor be sure of what it reads."
                .to_owned(),
        ));
    }
    for alarm in status.alarms.iter() {
        found.push((
            Grade::Bad,
            format!(
                "Member {} has the alarm {}: writes are refused.",
                alarm.member,
                alarm.kind.name()
            ),
        ));
    }
    let mut warn = |text: String| found.push((Grade::Warn, text));
    for member in regions.members.iter().filter(|_| regions.leader_answered) {
        let name = member.shown_name();
        match member.standing(regions.leader) {
            _ if !member.connected => warn(format!("{name} is not connected to the leader.")),
            "learner" => warn(format!("{name} is joining, and does not vote yet.")),
            _ if member.lag > LAG_MAX => warn(format!("{name} is {} entries behind.", member.lag)),
            _ => {}
        }
    }
    for member in &care.members {
        if !member.damage.is_empty() {
            warn(format!("{} is damaged: {}.", member.name, member.damage));
        }
        member
            .backup
            .iter()
            .flat_map(|it| it.troubles())
            .for_each(|why| warn(format!("The backup: {why}.")));
    }
    let is_meant = care.members.iter().any(|it| !it.backup_to.is_empty());
    if is_meant && regions.leader_answered && care.members.iter().all(|it| it.backup.is_none()) {
        warn("The leader makes no backup, although other members would.".to_owned());
    }
    let percent = u64::try_from(status.quota_bytes)
        .ok()
        .and_then(|quota| (status.sizes.on_disk * 100).checked_div(quota));
    if let Some(percent @ FULL_PERCENT..) = percent {
        warn(format!("The store has {percent} % of its quota."));
    }
    tenants::warnings(throughput).for_each(warn);
    found
}
