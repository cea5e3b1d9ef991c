//! The overview page: overall health, followed by one card per subsystem.

use std::time::Duration;

use indicatif::{HumanBytes, HumanCount};

use super::{
    graphs,
    html::{self, card, escape, key_link},
    migrations, tenants,
    timeline::{self, RecentActivity},
};
use crate::grpc::slow_calls;
use base::{
    health::{Assessment, Finding, MemberRow, Severity, Verdict, format_age},
    kubernetes,
    proto::{care::Mark, connect::ClusterReport, mark::now_ms, throughput::ThroughputResponse},
    types::Identity,
};
use member::{Status, admin::Overview};

/// Auto-reload interval.
const REFRESH_SECS: u32 = 5;

const KINDS_SHOWN: usize = 12;

pub(super) struct PageData {
    pub(super) identity: Identity,
    pub(super) status: Status,
    pub(super) health: Assessment,
    pub(super) admin: Overview,
    pub(super) recent: RecentActivity,
    pub(super) throughput: ThroughputResponse,
    pub(super) migrations: Vec<ClusterReport>,
}

pub(super) fn page(data: &PageData) -> String {
    let PageData { identity, health, .. } = data;
    let own = health.members.iter().find(|member| member.id == identity.member.to_string());
    let own = own.map(|member| escape(&member.name)).unwrap_or_default();
    let cards = [
        timeline::section(&data.recent),
        backup(health),
        store(data),
        migrations::section(&data.migrations),
        tenants::cards(&data.throughput),
        kinds(data),
        hot_keys(data),
        slow_requests(),
    ];
    let body = format!(
        "{}{}{}{}<main>{}</main>",
        html::header(&format!("cluster {}, seen from {own}", identity.cluster)),
        verdict(health),
        members(health),
        graphs::section(&data.recent),
        cards.concat()
    );
    html::page(health.heading(), Some(REFRESH_SECS), &body)
}

fn verdict(health: &Assessment) -> String {
    let (class, sign) = match health.verdict {
        Verdict::Healthy => ("good", '✓'),
        Verdict::NeedsAttention => ("warn", '!'),
        Verdict::NotServing => ("bad", '✕'),
    };
    let item = |finding: &Finding| {
        let label = if finding.severity == Severity::Note { "Note: " } else { "" };
        format!(
            "<li>{label}{}<small>{}</small>",
            escape(&finding.message),
            html::with_code(&finding.fix)
        )
    };
    format!(
        r#"<section id="verdict" class="{class}"><h1>{sign} {}</h1><p>{}</p><ul>{}</ul></section>"#,
        health.heading(),
        health.tolerance_sentence(),
        health.findings.iter().map(item).collect::<String>()
    )
}

fn members(health: &Assessment) -> String {
    let row = |member: &MemberRow| {
        let class = if member.state == "up" { "good" } else { "bad" };
        let mut cells = member.cells().map(|cell| escape(&cell));
        let [_, _, role, state, ..] = &mut cells;
        *state = format!(r#"<span class="{class}">{state}</span>"#);
        if role == "leader" {
            *role = "<b>leader</b>".to_owned();
        }
        cells
    };
    let rows = health.members.iter().map(row);
    let card = card(("Members", "No members known yet."), MemberRow::HEADINGS, rows);
    format!(r#"<div id="members">{card}</div>"#)
}

fn backup(health: &Assessment) -> String {
    let format_mark = |mark: Option<Mark>| match mark {
        Some(mark) => format!("revision {}, {}", mark.revision, ago(mark.unix_ms)),
        None => "none yet".to_owned(),
    };
    let rows = health.backup.iter().flat_map(|(url, status)| {
        [
            ("Target", format!("<span>{}</span>", escape(url))),
            ("Behind", format!("{:.1} s", Duration::from_millis(status.behind_ms).as_secs_f64())),
            ("Restorable", format_mark(status.shipped)),
            ("Checkpoint", format_mark(status.checkpoint)),
            ("Last restore test", format_mark(status.trial)),
        ]
    });
    card(
        ("Backup", "No leader reports a backup."),
        ["", ""],
        rows.map(|(label, value)| [label.to_owned(), value]),
    )
}

fn store(PageData { status, admin, .. }: &PageData) -> String {
    let (used, quota) = (status.sizes.on_disk, u64::try_from(status.quota_bytes).ok());
    let of_quota = quota.map(|quota| {
        format!(
            r#" of {}<meter value="{used}" max="{quota}" aria-label="Quota usage"></meter>"#,
            HumanBytes(quota)
        )
    });
    let stat = |count: fn(&member::admin::KeyspaceStats) -> u64| {
        admin.stats.as_ref().map_or("counting".to_owned(), |s| HumanCount(count(s)).to_string())
    };
    let alarms: Vec<String> = status.alarms.iter().map(|alarm| alarm.kind.name()).collect();
    let rows = [
        ("Size", format!("{}{}", HumanBytes(used), of_quota.unwrap_or_default())),
        ("Revision", admin.revision.to_string()),
        ("Keys", stat(|stats| stats.kinds.iter().map(|kind| kind.count).sum())),
        ("Leases", stat(|stats| stats.leases as u64)),
        ("Alarms", if alarms.is_empty() { "none".to_owned() } else { alarms.join(", ") }),
    ];
    card(("Store", ""), ["", ""], rows.map(|(label, value)| [label.to_owned(), value]))
}

fn kinds(PageData { admin, .. }: &PageData) -> String {
    let Some(stats) = &admin.stats else {
        return card(("Size by kind", "Counting keys."), [], []);
    };
    let rows = stats.kinds.iter().take(KINDS_SHOWN).map(|kind| {
        let name = if kind.prefix.is_empty() {
            "other keys".to_owned()
        } else {
            escape(&kubernetes::key(&kind.prefix))
        };
        let size = HumanBytes(kind.bytes).to_string().replace(' ', "&nbsp;");
        [name, HumanCount(kind.count).to_string(), size]
    });
    let heading = format!("counted {}", ago(stats.unix_ms));
    card(("Size by kind", "There are no keys."), [&heading, "keys", "size"], rows)
}

fn hot_keys(PageData { admin, .. }: &PageData) -> String {
    let (keys, revisions) = &admin.hot;
    let rows = keys
        .iter()
        .map(|(key, count)| [key_link(key, 0, &kubernetes::key(key)), count.to_string()]);
    let heading = format!("in the last {revisions} revisions");
    card(("Hot keys", "No key was written more than once recently."), [&heading, "writes"], rows)
}

fn slow_requests() -> String {
    let rows = slow_calls().into_iter().map(|call| {
        let content = escape(&call.content);
        let label = format!("{}, {}<small>{content}</small>", call.method, ago(call.unix_ms));
        [label, format!("{}&nbsp;ms", call.took.as_millis())]
    });
    card(("Slow requests on this member", "None since startup."), ["", ""], rows)
}

fn ago(unix_ms: i64) -> String {
    format!("{} ago", format_age(u64::try_from(now_ms() - unix_ms).unwrap_or(0) / 1000))
}
