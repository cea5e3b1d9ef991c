//! Findings about alarms, space and disks.

use indicatif::HumanBytes;

use super::{
    Code, Finding,
    Severity::{Critical, Warning},
    cluster::Cluster,
    format_age,
};
use orrery_proto::{
    command::Role,
    diagnosis::{GrowthForecast, MemberReport},
    etcdserverpb::AlarmType,
};

/// Quota usage, in percent, from which the store is reported as nearly full.
const FULL_PERCENT: u64 = 80;

/// The threshold of etcd's alert for slow fsyncs.
const FSYNC_P99_MAX_US: u64 = 500_000;

const ENLARGE_DISK: &str = "Enlarge the disk, or move other files off it.";

pub(super) fn check(cluster: &Cluster<'_>) -> Vec<Finding> {
    let mut findings = Vec::from_iter(alarms(cluster));
    findings.extend(cluster.reporting().flat_map(|(member, report)| disk(&member.name, report)));
    let percent =
        |report: &MemberReport| report.db_size.saturating_mul(100).checked_div(report.quota);
    let fullest =
        cluster.reporting().filter_map(|(m, report)| Some((percent(report)?, &m.name))).max();
    if let Some((percent @ FULL_PERCENT.., name)) = fullest {
        let message = format!("The store of {name} uses {percent} % of its quota.");
        findings.push(Finding::new(Warning, Code::QuotaNearlyFull, message, &raise_quota(cluster)));
    }
    findings.extend(forecasts(cluster));
    findings
}

/// Returns the advice for a store that is too large for its quota. It doubles the quota, or more if
/// the current growth would fill that within two days, but stays within the members' disks.
fn raise_quota(cluster: &Cluster<'_>) -> String {
    const MIB: u64 = 1 << 20;
    let reports = || cluster.reporting().map(|(_, report)| report);
    let stores = || reports().filter_map(|report| report.care.as_ref()?.capacity);
    if cluster.observation.is_denied {
        return "Add --user root, to see how to raise the quota.".to_owned();
    }
    let is_overridden =
        stores().any(|store| store.cluster.is_some_and(|c| c.quota_bytes.is_some()));
    if !cluster.can_set_capacity() && !is_overridden {
        return "Restart the members one at a time with a larger `--quota-backend-bytes=BYTES`, once \
                all are up. To free space instead, see docs/operate/maintenance.md#space-quota.".to_owned();
    }
    let current =
        stores().map(|store| store.db_size.max(store.quota().unwrap_or(0))).max().unwrap_or(0);
    let hourly = reports().filter_map(|report| Some(report.quota_forecast?.bytes_per_hour)).max();
    let wanted = current.saturating_add(current.max(hourly.unwrap_or(0).saturating_mul(48)));
    // The margin keeps the command valid while the disks fill further.
    let room = stores().filter_map(|store| store.room()).min().unwrap_or(u64::MAX) / 10 * 9;
    let (start, quota) = match room / 3 * 2 >= current {
        true if !cluster.can_set_capacity() => {
            ("Start or upgrade all members, and run", wanted.min(room))
        }
        true => ("Run", wanted.min(room)),
        false => ("Enlarge the disks, and run", wanted),
    };
    let quota = match quota.div_ceil(MIB) {
        mib if mib % 1024 == 0 || mib > 10 * 1024 => format!("{}GiB", mib / 1024),
        mib => format!("{mib}MiB"),
    };
    let is_checked =
        reports().count() == cluster.members.len() && stores().all(|store| store.room().is_some());
    let force = if is_checked { "" } else { " --force" };
    format!(
        "{start} `orrery capacity set --quota {quota}{force}`. To free space instead, see \
         docs/operate/maintenance.md#space-quota."
    )
}

/// Reports the store that will reach its quota first, and each disk that will be full.
fn forecasts(cluster: &Cluster<'_>) -> Vec<Finding> {
    let describe = |GrowthForecast { bytes_per_hour, seconds_left }| {
        format!(
            "in {}, at its current growth of {} per hour",
            format_age(seconds_left),
            HumanBytes(bytes_per_hour)
        )
    };
    let stores =
        cluster.reporting().filter_map(|(m, report)| Some((&m.name, report.quota_forecast?)));
    let store = stores.min_by_key(|(_, forecast)| forecast.seconds_left).map(|(name, forecast)| {
        let message = format!("The store of {name} will reach its quota {}.", describe(forecast));
        Finding::new(Warning, Code::QuotaFilling, message, &raise_quota(cluster))
    });
    let disks = cluster.reporting().filter_map(|(member, report)| {
        let message = format!(
            "The disk of {} will be full {}.",
            member.name,
            describe(report.disk_forecast?)
        );
        Some(Finding::new(Warning, Code::DiskFilling, message, ENLARGE_DISK))
    });
    store.into_iter().chain(disks).collect()
}

fn alarms(cluster: &Cluster<'_>) -> impl Iterator<Item = Finding> {
    cluster.reference.into_iter().flat_map(|report| &report.alarms).map(|alarm| {
        let (name, kind) = (cluster.name(alarm.member_id), alarm.alarm());
        let report = cluster.get(alarm.member_id).and_then(|member| member.report);
        let stores = cluster.voters().filter(|member| member.labels.role() != Role::Witness);
        let fix = match kind {
            AlarmType::Nospace if report.is_some_and(|r| r.disk_free < 2 * r.disk_reserve) => {
                "Free space on its disk, then run `etcdctl alarm disarm`.".to_owned()
            }
            AlarmType::Nospace
                if cluster.reporting().all(|(_, r)| has_space(r)) && report.is_some() =>
            {
                "There is space again. Run `etcdctl alarm disarm`.".to_owned()
            }
            AlarmType::Nospace => {
                format!("{} Then run `etcdctl alarm disarm`.", raise_quota(cluster))
            }
            _ if cluster.get(alarm.member_id).is_none() || stores.count() < 3 => {
                "No majority shows whose data is right. Keep all data, and see \
                 docs/recover/data-corruption.md"
                    .to_owned()
            }
            _ if cluster.absent_voters().any(|member| member.id != alarm.member_id) => {
                "Keep all data, and start the other members first.".to_owned()
            }
            _ => format!(
                "Run `etcdctl member remove {:x} && etcdctl alarm disarm`, then replace it.",
                alarm.member_id
            ),
        };
        let message =
            format!("{name} has an active {} alarm: writes are rejected.", kind.as_str_name());
        Finding::new(Critical, Code::Alarm, message, &fix)
    })
}

/// Returns whether the store is well below its quota, even after a request of the usual size limit.
fn has_space(report: &MemberReport) -> bool {
    const REQUEST_BYTES: u64 = 3 << 19;
    report.quota == 0
        || report.db_size.saturating_add(REQUEST_BYTES) < report.quota / 100 * FULL_PERCENT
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
        Finding::new(Warning, Code::DiskFull, message, ENLARGE_DISK)
    });
    let slow = (fsync_p99_us > FSYNC_P99_MAX_US).then(|| {
        let message = format!(
            "The disk of {name} is slow: 1 % of fsyncs take over {} ms.",
            fsync_p99_us / 1000
        );
        Finding::new(
            Warning,
            Code::DiskSlow,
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
        Finding::new(
            Warning,
            Code::MemberCorrupt,
            format!("{name} has corrupt data: {damage}."),
            &fix,
        )
    });
    [full, slow, corrupt].into_iter().flatten()
}
