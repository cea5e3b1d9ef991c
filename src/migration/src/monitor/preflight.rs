//! Preflight checks for a migration. Each blocker is reported as one sentence.

use indicatif::HumanBytes;

use crate::sync::follow::COPIES_MAX;
use orrery_proto::connect::ClusterReport;
use orrery_tables::migration::Rejection;
use orrery_types::Version;

/// Range of etcd versions whose file format and API are supported.
const OLDEST: &str = "3.4";
const NEWEST: &str = "3.7";

/// The local cluster's inputs to the checks.
#[derive(Default)]
pub(crate) struct LocalState {
    /// The reason this cluster cannot become the source's standby, if any.
    pub(crate) conflict: Option<Rejection>,
    /// The leader's free disk space and storage quota; `None` once they no longer matter.
    pub(crate) free_bytes: Option<u64>,
    pub(crate) quota_bytes: Option<u64>,
    /// Snapshots copied without catching up.
    pub(crate) copies: u32,
}

pub(crate) fn blockers(report: &ClusterReport, local: &LocalState) -> Vec<String> {
    let ClusterReport { name, alarms, members, .. } = report;
    let mut out = Vec::new();
    if !alarms.is_empty() {
        let alarms = alarms.join(" and ");
        out.push(format!("{name} has an open alarm, {alarms}; remove its cause and disarm it"));
    }
    let versions = members.iter().map(|member| &member.version).chain([&report.version]);
    let supported = Version::parse(OLDEST)..=Version::parse(NEWEST);
    let mut versions = versions.filter(|version| !version.is_empty());
    if let Some(version) = versions.find(|version| !supported.contains(&Version::parse(version))) {
        out.push(format!(
            "{name} runs etcd {version}, but migration supports only {OLDEST} to {NEWEST}"
        ));
    }
    if report.lacks_root {
        out.push(format!(
            "authentication is enabled at {name}; migration needs a user with the role root"
        ));
    }
    if local.copies >= COPIES_MAX {
        out.push(format!(
            "{name} compacts faster than it can be copied; let it keep its history for longer"
        ));
    }
    out.extend(local.conflict.as_ref().map(ToString::to_string));
    let file = report.db_size.unsigned_abs();
    let data = report.db_size_in_use.unsigned_abs();
    if let Some(quota) = local.quota_bytes.filter(|quota| *quota < data) {
        let data = HumanBytes(data);
        let quota = HumanBytes(quota);
        out.push(format!("{name} holds {data}, and --quota-backend-bytes here allows {quota}"));
    }
    // Space for the snapshot file, its parts in the log, and the store.
    let needed = file.saturating_add(data.saturating_mul(2));
    if let Some(free) = local.free_bytes.filter(|free| *free < needed) {
        let needed = HumanBytes(needed);
        let free = HumanBytes(free);
        out.push(format!("copying {name} needs {needed} of disk, and the leader has {free}"));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report() -> ClusterReport {
        let (name, version) = ("old".to_owned(), "3.7.3".to_owned());
        ClusterReport {
            name,
            version,
            db_size: 3 << 20,
            db_size_in_use: 2 << 20,
            ..Default::default()
        }
    }

    #[track_caller]
    fn check(report: &ClusterReport, local: &LocalState, expected: &[&str]) {
        assert_eq!(blockers(report, local), expected);
    }

    #[test]
    fn reports_each_blocker() {
        let (local, version) =
            (LocalState::default(), |v: &str| ClusterReport { version: v.into(), ..report() });
        check(&version("3.4.23"), &local, &[]);
        let msg = "old runs etcd 3.8.0-alpha.0, but migration supports only 3.4 to 3.7";
        check(&version("3.8.0-alpha.0"), &local, &[msg]);
        let msg = "old runs etcd 3.3.27, but migration supports only 3.4 to 3.7";
        check(&version("3.3.27"), &local, &[msg]);
        let alarmed = ClusterReport { alarms: vec!["NOSPACE".into()], ..report() };
        let msg = "old has an open alarm, NOSPACE; remove its cause and disarm it";
        check(&alarmed, &local, &[msg]);
        let user = ClusterReport { lacks_root: true, ..report() };
        let msg = "authentication is enabled at old; migration needs a user with the role root";
        check(&user, &local, &[msg]);
        let msg = "old compacts faster than it can be copied; let it keep its history for longer";
        check(&report(), &LocalState { copies: 3, ..LocalState::default() }, &[msg]);
        let space = |free, quota| LocalState {
            free_bytes: Some(free),
            quota_bytes: Some(quota),
            ..LocalState::default()
        };
        check(&report(), &space(7 << 20, 2 << 20), &[]);
        let msg = "copying old needs 7.00 MiB of disk, and the leader has 6.00 MiB";
        check(&report(), &space(6 << 20, 2 << 20), &[msg]);
        let msg = "old holds 2.00 MiB, and --quota-backend-bytes here allows 1.00 MiB";
        check(&report(), &space(7 << 20, 1 << 20), &[msg]);
    }
}
