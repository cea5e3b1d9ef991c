//! Findings about alarms, space, disks and certificates.

use std::collections::BTreeMap;

use indicatif::HumanBytes;

use super::{
    Finding,
    Severity::{Critical, Warning},
    cluster::Cluster,
    format_age,
};
use crate::proto::{diagnosis::MemberReport, etcdserverpb::AlarmType};

/// Quota usage, in percent, from which the store is reported as nearly full.
const FULL_PERCENT: u64 = 80;

/// The threshold of etcd's alert for slow fsyncs.
const FSYNC_P99_MAX_US: u64 = 500_000;

/// How long before its expiry a certificate is reported.
const CERTIFICATE_NOTICE_SECONDS: i64 = 21 * 86_400;

/// A short-lived certificate is reported in this last fraction of its lifetime. Issuers renew after
/// a half or two thirds.
const NOTICE_DIVISOR: i64 = 4;

/// The advice for a certificate that has expired, or soon will.
pub(super) const REPLACE_CERTIFICATE: &str =
    "Replace it, for example with `orrery certs`. Members reload the files.";

const FREE_SPACE: &str = "Run `etcdctl compact REVISION` and `etcdctl defrag --cluster`, or raise \
                          --quota-backend-bytes.";

pub(super) fn check(cluster: &Cluster<'_>) -> Vec<Finding> {
    let mut findings = Vec::from_iter(alarms(cluster));
    findings.extend(certificates(cluster));
    findings.extend(cluster.reporting().flat_map(|(member, report)| disk(&member.name, report)));
    let percent =
        |report: &MemberReport| report.db_size.saturating_mul(100).checked_div(report.quota);
    let fullest =
        cluster.reporting().filter_map(|(m, report)| Some((percent(report)?, &m.name))).max();
    if let Some((percent @ FULL_PERCENT.., name)) = fullest {
        let message = format!("The store of {name} uses {percent} % of its quota.");
        findings.push(Finding::new(Warning, "quota-nearly-full", message, FREE_SPACE));
    }
    findings
}

fn alarms(cluster: &Cluster<'_>) -> impl Iterator<Item = Finding> {
    cluster.reference.into_iter().flat_map(|report| &report.alarms).map(|alarm| {
        let (name, kind) = (cluster.name(alarm.member_id), alarm.alarm());
        let report = cluster.get(alarm.member_id).and_then(|member| member.report);
        let fix = match kind {
            AlarmType::Nospace if report.is_some_and(|r| r.disk_free < 2 * r.disk_reserve) => {
                "Free space on its disk, then run `etcdctl alarm disarm`.".to_owned()
            }
            AlarmType::Nospace => format!("{FREE_SPACE} Then run `etcdctl alarm disarm`."),
            _ => format!(
                "Replace it: `etcdctl member remove {:x}`, then `etcdctl alarm disarm`.",
                alarm.member_id
            ),
        };
        let message =
            format!("{name} has an active {} alarm: writes are rejected.", kind.as_str_name());
        Finding::new(Critical, "alarm", message, &fix)
    })
}

fn disk(name: &str, report: &MemberReport) -> impl Iterator<Item = Finding> {
    let MemberReport { disk_free, disk_reserve, fsync_p99_us, .. } = *report;
    let full = (disk_free / 2 < disk_reserve).then(|| {
        let (state, free) =
            (if disk_free < disk_reserve { "full" } else { "nearly full" }, HumanBytes(disk_free));
        let reserve = HumanBytes(disk_reserve);
        let message = format!(
            "The disk of {name} is {state}: {free} are free, and writes stop at {reserve}."
        );
        Finding::new(
            Warning,
            "disk-full",
            message,
            "Enlarge the disk, or delete other files from it.",
        )
    });
    let slow = (fsync_p99_us > FSYNC_P99_MAX_US).then(|| {
        let message = format!(
            "The disk of {name} is slow: 1 % of fsyncs take over {} ms.",
            fsync_p99_us / 1000
        );
        Finding::new(
            Warning,
            "disk-slow",
            message,
            "Move other work off the disk, or use a faster one.",
        )
    });
    let damage = report.care.as_ref().map(|care| &care.damage).filter(|damage| !damage.is_empty());
    let corrupt = damage.map(|damage| {
        let fix = format!(
            "With --members or --join it replaces itself. Otherwise: `etcdctl member remove {:x}`",
            report.id
        );
        Finding::new(Warning, "member-corrupt", format!("{name} has corrupt data: {damage}."), &fix)
    });
    [full, slow, corrupt].into_iter().flatten()
}

/// Members often share a certificate, so there is one finding per flag and expiry time.
fn certificates(cluster: &Cluster<'_>) -> Vec<Finding> {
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
            age if left < 0 => ("certificate-expired", format!("expired {age} ago")),
            age => ("certificate-expiring", format!("expires in {age}")),
        };
        let message = format!("The certificate in {flag} of {} {when}.", names.join(", "));
        Finding::new(Warning, code, message, REPLACE_CERTIFICATE)
    };
    owners.into_iter().map(finding).collect()
}
