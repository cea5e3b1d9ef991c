//! The overview page: overall health, followed by one card per subsystem.

use std::{iter::zip, time::Duration};

use indicatif::{HumanBytes, HumanCount};
use maud::{Markup, html};

use super::{
    graphs,
    html::{self, card, history_link, text},
    migrations, tenants,
    timeline::{self, RecentActivity},
};
use orrery_api::grpc::slow_calls;
use orrery_diagnosis::{Assessment, Finding, MemberRow, Severity, Verdict, format_age};
use orrery_member::{Status, admin::Overview};
use orrery_proto::{
    care::Mark, connect::ClusterReport, mark::now_ms, throughput::ThroughputResponse,
};
use orrery_types::Identity;

const KINDS_SHOWN: usize = 12;

pub(super) struct PageData {
    pub(super) identity: Identity,
    pub(super) status: Status,
    pub(super) health: Assessment,
    pub(super) admin: Overview,
    pub(super) recent: RecentActivity,
    /// The colour of each member of `recent`.
    pub(super) colours: Vec<usize>,
    pub(super) throughput: ThroughputResponse,
    pub(super) migrations: Vec<ClusterReport>,
}

pub(super) fn page(data: &PageData) -> Markup {
    let PageData { identity, health, recent, .. } = data;
    let own = health.members.iter().find(|member| member.id == identity.member.to_string());
    let note = html! {
        span {
            "cluster " (identity.cluster) ", seen from "
            @if let Some(member) = own { (text(&member.name)) }
        }
        // The script reveals it.
        label hidden { input id="refresh" type="checkbox" checked; " Refresh" }
    };
    let body = html! {
        section.bad id="failure" role="alert" {}
        div id="live" {
            (verdict(health, &recent.time(0, "%F %H:%M:%S")))
            (members(health))
            (graphs::section(recent, &data.colours))
            main {
                (timeline::section(recent))
                (backup(health))
                (store(data))
                (migrations::section(&data.migrations))
                (tenants::cards(&data.throughput))
                (kinds(data))
                (hot_keys(data))
                (slow_requests())
            }
        }
        (html::refresh_script())
    };
    html::page(health.heading(), &note, &body)
}

fn verdict(health: &Assessment, time: &str) -> Markup {
    let (class, sign) = match health.verdict {
        Verdict::Healthy => ("good", '✓'),
        Verdict::NeedsAttention => ("warn", '!'),
        Verdict::NotServing => ("bad", '✕'),
    };
    html! {
        section id="verdict" class=(class) {
            h1 { (sign) " " (health.heading()) }
            @if let Some(sentence) = health.tolerance_sentence() { p { (sentence) } }
            ul { @for found in &health.findings { (finding(found)) } }
            small { "As of " (time) " UTC" }
        }
    }
}

fn finding(finding: &Finding) -> Markup {
    html! {
        li {
            @if finding.severity == Severity::Note { "Note: " }
            (text(&finding.message))
            small {
                @for (i, part) in finding.fix.split('`').enumerate() {
                    @if i % 2 == 1 { code { (text(part)) } } @else { (text(part)) }
                }
            }
        }
    }
}

/// Renders the member table. On a narrow screen, each cell shows its `data-heading` instead.
fn members(health: &Assessment) -> Markup {
    let cell = |member: &MemberRow, heading, cell: &str| match heading {
        "ROLE" if cell == "leader" => html! { b { "leader" } },
        "STATE" if member.state == "up" => html! { span.good { (cell) } },
        "STATE" => html! { span.bad { (cell) } },
        _ => text(cell),
    };
    html! {
        section id="members" {
            h2 { "Members" }
            table {
                tr { @for heading in MemberRow::HEADINGS { th { (heading) } } }
                @for member in &health.members {
                    tr {
                        @for (heading, value) in zip(MemberRow::HEADINGS, member.cells()) {
                            td data-heading=(heading) { (cell(member, heading, &value)) }
                        }
                    }
                }
            }
        }
    }
}

fn backup(health: &Assessment) -> Markup {
    let format_mark = |mark: Option<Mark>| match mark {
        Some(mark) => html! { "revision " (mark.revision) ", " (ago(mark.unix_ms)) },
        None => html! { "none yet" },
    };
    let rows = health.backup.iter().flat_map(|(url, status)| {
        let behind = Duration::from_millis(status.behind_ms).as_secs_f64();
        [
            ("Target", html! { span { (text(url)) } }),
            ("Behind", text(format!("{behind:.1} s"))),
            ("Restorable", format_mark(status.shipped)),
            ("Checkpoint", format_mark(status.checkpoint)),
            ("Last restore test", format_mark(status.trial)),
        ]
    });
    let rows = rows.map(|(label, value)| [text(label), value]);
    card(("Backup", "No leader reports a backup."), ["", ""], rows)
}

fn store(PageData { status, admin, .. }: &PageData) -> Markup {
    let size = html! {
        (HumanBytes(status.sizes.on_disk))
        @if let Ok(quota) = u64::try_from(status.quota_bytes) {
            " of " (HumanBytes(quota))
            meter value=(status.sizes.on_disk) max=(quota) aria-label="Quota usage" {}
        }
    };
    let stat = |count: fn(&orrery_member::admin::KeyspaceStats) -> u64| {
        admin.stats.as_ref().map_or(text("counting"), |stats| text(HumanCount(count(stats))))
    };
    let alarms: Vec<String> = status.alarms.iter().map(|alarm| alarm.kind.name()).collect();
    let rows = [
        ("Size", size),
        ("Revision", text(admin.revision)),
        ("Keys", stat(|stats| stats.kinds.iter().map(|kind| kind.count).sum())),
        ("Leases", stat(|stats| stats.leases as u64)),
        ("Alarms", if alarms.is_empty() { text("none") } else { text(alarms.join(", ")) }),
    ];
    card(("Store", ""), ["", ""], rows.map(|(label, value)| [text(label), value]))
}

fn kinds(PageData { admin, .. }: &PageData) -> Markup {
    let Some(stats) = &admin.stats else {
        return card(("Size by kind", "Counting keys."), [], []);
    };
    let rows = stats.kinds.iter().take(KINDS_SHOWN).map(|kind| {
        let name =
            if kind.prefix.is_empty() { text("other keys") } else { html::key(&kind.prefix) };
        let size = HumanBytes(kind.bytes).to_string().replace(' ', "\u{a0}");
        [name, text(HumanCount(kind.count)), text(size)]
    });
    let heading = format!("counted {}", ago(stats.unix_ms));
    card(("Size by kind", "There are no keys."), [&heading, "keys", "size"], rows)
}

fn hot_keys(PageData { admin, .. }: &PageData) -> Markup {
    let (keys, revisions) = &admin.hot;
    let rows = keys.iter().map(|(key, count)| [history_link(key, 0, &html::key(key)), text(count)]);
    let heading = format!("in the last {revisions} revisions");
    card(("Hot keys", "No key was written more than once recently."), [&heading, "writes"], rows)
}

fn slow_requests() -> Markup {
    let rows = slow_calls().into_iter().map(|call| {
        let label =
            html! { (call.method) ", " (ago(call.unix_ms)) small { (text(&call.content)) } };
        [label, html! { (call.took.as_millis()) "\u{a0}ms" }]
    });
    card(("Slow requests on this member", "None since startup."), ["", ""], rows)
}

fn ago(unix_ms: i64) -> String {
    format!("{} ago", format_age(u64::try_from(now_ms() - unix_ms).unwrap_or(0) / 1000))
}
