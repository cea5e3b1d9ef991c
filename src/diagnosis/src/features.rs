//! Findings about the backup, compaction, prefix quotas, regions, migrations, the read mode,
//! auditing and stalled dependencies.

mod audit;
mod dependencies;
mod read_mode;
mod regions;

use serde::{Serialize, Serializer};
use serde_json::json;

use super::{
    Code, Finding,
    Severity::{Note, Warning},
    cluster::Cluster,
};
use orrery_proto::{
    care::BackupStatus,
    connect::{ClusterReport, Connectivity},
};
use orrery_types::shell::quote;

/// Prefix quota usage, in percent, from which it is reported.
const FULL_PERCENT: u64 = 90;

/// Revisions from which a history that is never compacted is reported.
const UNCOMPACTED_REVISIONS: i64 = 10_000;

pub(super) fn check(cluster: &Cluster<'_>) -> Vec<Finding> {
    let mut findings = backup_findings(cluster);
    let is_uncompacted = cluster.reference.filter(|report| report.is_uncompacted);
    if is_uncompacted.is_some_and(|report| report.revision > UNCOMPACTED_REVISIONS) {
        let message = "The history has never been compacted, and will fill the quota.".to_owned();
        let fix = match cluster.can_set_capacity() {
            true => "If an hour of history is enough, run `orrery capacity set --retention 1h`.",
            false => "If an hour of history is enough, set `--auto-compaction-retention=1h`.",
        };
        findings.push(Finding::new(Note, Code::NoCompaction, message, fix));
    }
    for quota in cluster.observation.quotas.iter().filter(|quota| quota.percent >= FULL_PERCENT) {
        let message =
            format!("The keys under {} are at {} % of their limit.", quota.prefix, quota.percent);
        let fix = &format!(
            "Raise it: `orrery rate-limit set --limit={} --max-keys COUNT --max-bytes SIZE`",
            quote(&quota.prefix)
        );
        findings.push(Finding::new(Warning, Code::PrefixQuota, message, fix));
    }
    findings.extend(regions::check(cluster));
    findings.extend(cluster.observation.migrations.iter().filter_map(migration));
    findings.extend(dependencies::check(cluster));
    findings.extend(read_mode::check(cluster));
    findings.extend(audit::check(cluster));
    findings
}

/// Returns the backup's URL and status, if a leader reports them.
pub(super) fn backup(cluster: &Cluster<'_>) -> Option<(String, BackupStatus)> {
    let care = cluster.get(cluster.leader)?.report?.care.as_ref()?;
    Some((care.backup_to.clone(), care.backup.clone()?))
}

#[expect(clippy::ref_option, reason = "serde passes a reference to the field")]
pub(super) fn serialize_backup<S: Serializer>(
    backup: &Option<(String, BackupStatus)>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let json = backup.as_ref().map(|(url, status)| {
        let (revision, behind) =
            (status.shipped.map(|mark| mark.revision), status.behind_ms as f64 / 1e3);
        json!({ "target": url, "restorableRevision": revision, "behindSeconds": behind })
    });
    json.serialize(serializer)
}

fn backup_findings(cluster: &Cluster<'_>) -> Vec<Finding> {
    let Some(leader) = cluster.get(cluster.leader).and_then(|member| member.report?.care.as_ref())
    else {
        return Vec::new();
    };
    let mut all = cluster.reporting().filter_map(|(_, report)| report.care.as_ref());
    if let Some(status) = &leader.backup {
        let fix = "Run `orrery backup status`, and check the store and its credentials.";
        let finding = |problem| {
            Finding::new(Warning, Code::BackupFailing, format!("Backup: {problem}."), fix)
        };
        status.problems().into_iter().map(finding).collect()
    } else if all.any(|care| !care.backup_to.is_empty()) {
        let message = "Backup is configured, but not running on the leader.".to_owned();
        vec![Finding::new(
            Warning,
            Code::BackupFailing,
            message,
            "Give every member `--backup-to`.",
        )]
    } else {
        let fix =
            "Restart the members one at a time with `--backup-to=URL --backup-key-file=FILE`.";
        vec![Finding::new(Note, Code::NoBackup, "No backup is made.".to_owned(), fix)]
    }
}

fn migration(report: &ClusterReport) -> Option<Finding> {
    let is_offline =
        [Connectivity::Offline, Connectivity::Expired].contains(&report.connectivity());
    let standby = report.standby.iter().flat_map(|standby| [&standby.apart, &standby.trouble]);
    let problem =
        standby.chain(is_offline.then_some(&report.reason)).find(|text| !text.is_empty())?;
    let (name, fix) =
        (&report.name, format!("`orrery migrate show --name={}`", quote(&report.name)));
    Some(Finding::new(
        Warning,
        Code::MigrationFailing,
        format!("Migration from {name}: {problem}."),
        &fix,
    ))
}
