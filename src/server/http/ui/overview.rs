//! The overview page: overall health, followed by one card per subsystem.

use std::time::Duration;

use indicatif::{HumanBytes, HumanCount};

use super::{
    findings::{LAG_MAX, Severity, findings},
    html::{self, card, escape, key_link},
    tenants,
};
use crate::{
    grpc::slow_calls,
    node::{Status, admin::Overview},
};
use base::{
    kubernetes,
    proto::{
        care::Mark,
        mark::now_ms,
        region::{RegionMember, RegionsShowResponse},
        throughput::ThroughputResponse,
    },
    types::Identity,
};

/// Auto-reload interval.
const REFRESH_SECS: u32 = 5;

const KINDS_SHOWN: usize = 12;

pub(super) struct PageData {
    pub(super) identity: Identity,
    pub(super) status: Status,
    pub(super) regions: RegionsShowResponse,
    pub(super) admin: Overview,
    pub(super) throughput: ThroughputResponse,
}

pub(super) fn page(data: &PageData) -> String {
    let findings = findings(data);
    let (class, heading) =
        findings.first().map_or(Severity::Good, |(severity, _)| *severity).class_and_heading();
    let member = |id| data.regions.members.iter().find(|member| member.id == id);
    let name = |id| member(id).map(|member| escape(&member.display_name()));
    let items: String = findings.iter().map(|(_, text)| format!("<li>{}", escape(text))).collect();
    let reasons = match items.as_str() {
        "" => format!(
            "<p>{} is the leader, all members are in sync, and there are no alarms.</p>",
            name(data.regions.leader).unwrap_or_default()
        ),
        items => format!("<ul>{items}</ul>"),
    };
    let body = format!(
        r#"<header><span>Orrery</span><span>cluster {}, seen from {}</span><a href="/ui/history">Key history</a></header>
<section id="verdict" class="{class}"><h1>{heading}</h1>{reasons}</section><main>{}</main>"#,
        data.identity.cluster,
        name(data.identity.member.0).unwrap_or_default(),
        [
            members(data),
            backup(data),
            store(data),
            tenants::cards(&data.throughput),
            kinds(data),
            hot_keys(data),
            slow_requests()
        ]
        .concat()
    );
    html::page(heading, Some(REFRESH_SECS), &body)
}

fn members(PageData { regions, .. }: &PageData) -> String {
    let mut members: Vec<_> = regions.members.iter().collect();
    members.sort_by_key(|member| (&member.region, &member.name));
    let row = |member: &RegionMember| {
        let (class, state) = match (regions.leader_answered, member.connected, member.lag) {
            (false, ..) => ("", "unknown".to_owned()),
            (_, false, _) => ("bad", "offline".to_owned()),
            (_, _, 0) => ("good", "0".to_owned()),
            (_, _, lag) if lag > LAG_MAX => ("warn", HumanCount(lag).to_string()),
            (_, _, lag) => ("good", HumanCount(lag).to_string()),
        };
        let location = escape([&member.region, " ", &member.zone].concat().trim());
        let role = member.role_name(regions.leader);
        let role =
            if member.id == regions.leader { format!("<b>{role}</b>") } else { role.to_owned() };
        let name = format!("{}<small>{location}</small>", escape(&member.display_name()));
        [name, role, format!(r#"<span class="{class}">{state}</span>"#)]
    };
    let headings = ["name, region", "role", "entries behind"];
    card(("Members", "No members known yet."), headings, members.into_iter().map(row))
}

fn backup(PageData { admin, .. }: &PageData) -> String {
    let backup = admin.members.iter().find_map(|m| Some((&m.backup_to, m.backup.as_ref()?)));
    let format_mark = |mark: Option<Mark>| match mark {
        Some(mark) => format!("revision {}, {}", mark.revision, ago(mark.unix_ms)),
        None => "none yet".to_owned(),
    };
    let rows = backup.into_iter().flat_map(|(url, status)| {
        [
            ("Target", format!("<span>{}</span>", escape(url))),
            ("Behind", format!("{:.1} s", Duration::from_millis(status.behind_ms).as_secs_f64())),
            ("Restorable", format_mark(status.shipped)),
            ("Checkpoint", format_mark(status.checkpoint)),
            ("Last trial", format_mark(status.trial)),
        ]
    });
    let url = admin.members.iter().map(|member| &member.backup_to).find(|url| !url.is_empty());
    let placeholder = match url.map(|url| escape(url)) {
        Some(url) => format!("The backup store is {url}. No leader is reporting its status."),
        None => "None is made. Enable continuous backup with <code>--backup-to</code>.".to_owned(),
    };
    card(("Backup", &placeholder), ["", ""], rows.map(|(label, value)| [label.to_owned(), value]))
}

fn store(PageData { status, admin, .. }: &PageData) -> String {
    let (used, quota) = (status.sizes.on_disk, u64::try_from(status.quota_bytes).ok());
    let of_quota = quota.map(|quota| {
        format!(
            r#" of {}<meter value="{used}" max="{quota}" aria-label="Quota usage"></meter>"#,
            HumanBytes(quota)
        )
    });
    let stat = |count: fn(&crate::node::admin::KeyspaceStats) -> u64| {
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
    match (now_ms() - unix_ms).max(0) / 1000 {
        secs @ ..120 => format!("{secs} s ago"),
        secs @ ..7200 => format!("{} min ago", secs / 60),
        secs => format!("{} h ago", secs / 3600),
    }
}
