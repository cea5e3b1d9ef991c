//! Human-readable output of `orrery migrate`.

use chrono::{DateTime, SecondsFormat};
use indicatif::HumanBytes;

use orrery_cli::table::{Column, table};
use orrery_proto::connect::{
    ClusterReport, Connectivity, KindOfKeys, SourceMember, Stage, StandbyReport,
};

/// Maximum key kinds in the table. JSON output has all of them.
const KINDS_SHOWN: usize = 15;

const DAY_SECS: i64 = 24 * 60 * 60;

pub(super) fn connectivity(report: &ClusterReport) -> &'static str {
    match report.connectivity() {
        Connectivity::Connecting => "Connecting",
        Connectivity::Connected => "Connected",
        Connectivity::Offline => "Offline",
        Connectivity::Expired => "Expired",
    }
}

pub(super) fn stage(standby: &StandbyReport) -> &'static str {
    match standby.stage() {
        Stage::Leaving => "Deleting",
        _ if !standby.apart.is_empty() && standby.is_rebuilding => "Rebuilding",
        _ if !standby.apart.is_empty() => "Diverged",
        Stage::Watched => "Watched",
        Stage::Copying => "Copying",
        Stage::Following => "Standby",
        Stage::Fenced => "CuttingOver",
        Stage::Moved => "Moved",
        Stage::FencedBack => "RollingBack",
    }
}

/// Formats a Unix timestamp. Returns `None` for 0, which means never.
pub(super) fn time(seconds: i64) -> Option<String> {
    let time = DateTime::from_timestamp(seconds, 0).filter(|_| seconds != 0)?;
    Some(time.to_rfc3339_opts(SecondsFormat::Secs, true))
}

/// Formats a key, escaping binary data and terminal control characters.
pub(super) fn key(key: &[u8]) -> String {
    match std::str::from_utf8(key) {
        Ok(text) if !text.contains(char::is_control) => text.to_owned(),
        _ => key.escape_ascii().to_string(),
    }
}

pub(super) fn plan(steps: &[String]) -> String {
    let steps = steps.iter().zip(1..).map(|(step, number)| format!("{number}. {step}\n"));
    steps.chain(["Nothing was done.\n".to_owned()]).collect()
}

pub(super) fn list(clusters: &[ClusterReport]) -> String {
    let (left, right) = (Column::left, Column::right);
    let row = |report: &ClusterReport| {
        let standby = report.standby.as_ref();
        let reasons = standby.into_iter().flat_map(|standby| [&standby.apart, &standby.trouble]);
        let reason = [&report.reason].into_iter().chain(reasons).find(|text| !text.is_empty());
        [
            report.name.clone(),
            connectivity(report).to_owned(),
            standby.map_or("Watched", stage).to_owned(),
            report.version.clone(),
            report.members.len().to_string(),
            size(report.db_size),
            report.revision.to_string(),
            standby.map(|standby| standby.lag.to_string()).unwrap_or_default(),
            reason.cloned().unwrap_or_default(),
        ]
    };
    let columns = [
        left("NAME"),
        left("STATUS"),
        left("STATE"),
        left("VERSION"),
        right("MEMBERS"),
        right("SIZE"),
        right("REVISION"),
        right("LAG"),
        left("REASON"),
    ];
    table(columns, clusters.iter().map(row))
}

/// Formats the full report of one cluster. `now` is Unix time in seconds.
pub(super) fn report(report: &ClusterReport, now: i64) -> String {
    let fields = fields(report, now).into_iter().filter(|(_, text)| !text.is_empty());
    let mut parts = vec![fields.map(|(name, text)| format!("{name:<14}{text}\n")).collect()];
    let (left, right) = (Column::left, Column::right);
    if !report.members.is_empty() {
        let columns = [
            left("MEMBER"),
            left("ID"),
            left("ROLE"),
            left("VERSION"),
            right("SIZE"),
            left("CLIENT URLS"),
        ];
        parts.push(table(columns, report.members.iter().map(member)));
    }
    if !report.kinds.is_empty() {
        let columns =
            [left("KIND"), right("KEYS"), right("GROWTH"), right("WRITES"), right("WRITTEN")];
        let seconds = report.observed_ms.div_ceil(1000);
        let kinds = table(columns, report.kinds.iter().take(KINDS_SHOWN).map(kind));
        parts.push(format!("In the last {seconds} s:\n{kinds}"));
    }
    if !report.hottest.is_empty() {
        let rows = report.hottest.iter().map(|hot| [key(&hot.key), hot.writes.to_string()]);
        parts.push(table([left("HOTTEST KEY"), right("WRITES")], rows));
    }
    for (title, all) in [("Warnings", &report.warnings), ("Migration blockers", &report.hindrances)]
    {
        let lines: String = all.iter().map(|message| format!("- {message}\n")).collect();
        parts.extend((!all.is_empty()).then(|| format!("{title}:\n{lines}")));
    }
    let has_findings = !report.hindrances.is_empty() || !report.warnings.is_empty();
    if report.connectivity() == Connectivity::Connected && !has_findings {
        parts.extend(match &report.standby {
            None => {
                Some("No migration blockers. The data is checked once there is a standby.\n".into())
            }
            Some(standby) => standby.trouble.is_empty().then(|| "No migration blockers.\n".into()),
        });
    }
    parts.join("\n")
}

fn fields(report: &ClusterReport, now: i64) -> Vec<(&'static str, String)> {
    let mut fields = vec![
        ("Name", report.name.clone()),
        ("Status", connectivity(report).to_owned()),
        ("Reason", report.reason.clone()),
        ("Endpoints", report.endpoints.join(", ")),
    ];
    if let Some(seen) = time(report.last_connected) {
        let sizes = format!("{}, {} in use", size(report.db_size), size(report.db_size_in_use));
        let alarms =
            if report.alarms.is_empty() { "none".to_owned() } else { report.alarms.join(", ") };
        fields.extend([
            ("Last contact", seen),
            ("Cluster", format!("{:x}, etcd {}", report.cluster_id, report.version)),
            ("Revision", report.revision.to_string()),
            ("Size", sizes),
            ("Alarms", alarms),
        ]);
    }
    for certificate in &report.certificates {
        let remaining = match certificate.end - now {
            ..0 => "expired".to_owned(),
            seconds => format!("{} days", seconds / DAY_SECS),
        };
        let end = time(certificate.end).unwrap_or_default();
        fields.push(("Certificate", format!("until {end} ({remaining}): {}", certificate.of)));
    }
    fields.extend(report.standby.iter().flat_map(standby));
    fields
}

fn standby(standby: &StandbyReport) -> [(&'static str, String); 5] {
    let StandbyReport { revision, lag, compared_revision, .. } = standby;
    let mode = if standby.read_only { ", read-only" } else { "" };
    let (behind, label) = match (standby.stage().is_following(), standby.prefix.is_empty()) {
        (true, true) => (format!("; this cluster lags by {lag}"), "HashKV"),
        (false, true) => (format!("; the source lags by {lag}"), "HashKV"),
        (true, false) => (format!("; this cluster lags by {lag}"), "Keys"),
        (false, false) => (String::new(), "Keys"),
    };
    let (received, copied) = (HumanBytes(standby.received_bytes), HumanBytes(standby.copied_bytes));
    let copy = (received.0 > 0).then(|| format!("{received} received, {copied} copied"));
    let compared = time(standby.compared_at).filter(|_| standby.apart.is_empty());
    let compared = compared.map(|at| format!("equal at revision {compared_revision}, {at}"));
    [
        ("State", format!("{}{mode}, at revision {revision}{behind}", stage(standby))),
        ("Prefix", standby.prefix.clone()),
        ("Error", standby.trouble.clone()),
        ("Snapshot", copy.unwrap_or_default()),
        (label, compared.unwrap_or_default()),
    ]
}

fn member(member: &SourceMember) -> [String; 6] {
    let role = match member {
        SourceMember { is_leader: true, .. } => "leader",
        SourceMember { is_learner: true, .. } => "learner",
        _ => "follower",
    };
    let (version, size) = match member.version.as_str() {
        "" => ("unreachable".to_owned(), String::new()),
        version => (version.to_owned(), size(member.db_size)),
    };
    let (id, urls) = (format!("{:x}", member.id), member.client_urls.join(","));
    [key(member.name.as_bytes()), id, role.to_owned(), version, size, urls]
}

fn kind(kind: &KindOfKeys) -> [String; 5] {
    [
        if kind.prefix.is_empty() { "(others)".to_owned() } else { key(&kind.prefix) },
        kind.keys.map(|keys| keys.to_string()).unwrap_or_default(),
        format!("{:+}", kind.growth),
        kind.writes.to_string(),
        HumanBytes(kind.bytes).to_string(),
    ]
}

fn size(bytes: i64) -> String {
    HumanBytes(bytes.unsigned_abs()).to_string()
}
