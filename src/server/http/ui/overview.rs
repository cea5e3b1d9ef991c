//! The overview page: overall health, followed by one card per subsystem.

use std::time::Duration;

use indicatif::{HumanBytes, HumanCount};

use super::{
    findings::{Grade, LAG_MAX, findings},
    html::{self, card, escaped, key_link},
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
const REFRESH: u32 = 5;

const KINDS_SHOWN: usize = 12;

pub(super) struct Found {
    pub(super) identity: Identity,
    pub(super) status: Status,
    pub(super) regions: RegionsShowResponse,
    pub(super) care: Overview,
    pub(super) throughput: ThroughputResponse,
}

pub(super) fn page(found: &Found) -> String {
    let findings = findings(found);
    let (class, heading) = findings.first().map_or(Grade::Good, |(grade, _)| *grade).words();
    let name = |id| {
        found.regions.members.iter().find(|it| it.id == id).map(|it| escaped(&it.shown_name()))
    };
    let reasons = match findings
        .iter()
        .map(|(_, text)| format!("<li>{}", escaped(text)))
        .collect::<String>()
        .as_str()
    {
        "" => format!(
            "<p>{} is the leader, all members are in sync, and there are no alarms.</p>",
            name(found.regions.leader).unwrap_or_default()
        ),
        items => format!("<ul>{items}</ul>"),
    };
    let body = format!(
        r#"<header><span>Orrery</span><span>cluster {}, seen from {}</span><a href="/ui/history">History of a key</a></header>
<section id="verdict" class="{class}"><h1>{heading}</h1>{reasons}</section><main>{}</main>"#,
        found.identity.cluster,
        name(found.identity.member.0).unwrap_or_default(),
        [
            members(found),
            backup(found),
            store(found),
            tenants::cards(&found.throughput),
            kinds(found),
            hot_keys(found),
            slow()
        ]
        .concat()
    );
    html::page(heading, Some(REFRESH), &body)
}

fn members(Found { regions, .. }: &Found) -> String {
    let mut members: Vec<_> = regions.members.iter().collect();
    members.sort_by_key(|it| (&it.region, &it.name));
    let row = |it: &RegionMember| {
        let (class, state) = match (regions.leader_answered, it.connected, it.lag) {
            (false, ..) => ("", "unknown".to_owned()),
            (_, false, _) => ("bad", "offline".to_owned()),
            (_, _, 0) => ("good", "0".to_owned()),
            (_, _, lag) => {
                (if lag > LAG_MAX { "warn" } else { "good" }, HumanCount(lag).to_string())
            }
        };
        let place = escaped([&it.region, " ", &it.zone].concat().trim());
        let standing = it.standing(regions.leader);
        let standing = if it.id == regions.leader {
            format!("<b>{standing}</b>")
        } else {
            standing.to_owned()
        };
        [
            format!("{}<small>{place}</small>", escaped(&it.shown_name())),
            standing,
            format!(r#"<span class="{class}">{state}</span>"#),
        ]
    };
    card(
        ("Members", "No members known yet."),
        ["name, region", "role", "entries behind"],
        members.into_iter().map(row),
    )
}

fn backup(Found { care, .. }: &Found) -> String {
    let found = care.members.iter().find_map(|it| Some((&it.backup_to, it.backup.as_ref()?)));
    let at = |mark: Option<Mark>| {
        mark.map_or("none yet".to_owned(), |it| {
            format!("revision {}, {}", it.revision, ago(it.unix_ms))
        })
    };
    let rows = found.into_iter().flat_map(|(to, it)| {
        [
            ("Target", format!("<span>{}</span>", escaped(to))),
            ("Behind", format!("{:.1} s", Duration::from_millis(it.behind_ms).as_secs_f64())),
            ("Restorable", at(it.shipped)),
            ("Checkpoint", at(it.checkpoint)),
            ("Last trial", at(it.trial)),
        ]
    });
    let none = match care.members.iter().find(|it| !it.backup_to.is_empty()) {
        Some(it) => {
            format!("The backup store is {}. No leader is reporting its status.", escaped(&it.backup_to))
        }
        None => "None is made. Enable continuous backup with <code>--backup-to</code>.".to_owned(),
    };
    card(("Backup", &none), ["", ""], rows.map(|(what, value)| [what.to_owned(), value]))
}

fn store(Found { status, care, .. }: &Found) -> String {
    let (used, quota) = (status.sizes.on_disk, u64::try_from(status.quota_bytes).ok());
    let of_quota = quota.map(|quota| {
        format!(
            r#" of {}<meter value="{used}" max="{quota}" aria-label="Part of the quota"></meter>"#,
            HumanBytes(quota)
        )
    });
    let counted = |count: fn(&crate::node::admin::Survey) -> u64| {
        care.survey
            .as_ref()
            .map_or("counting".to_owned(), |it| HumanCount(count(it)).to_string())
    };
    let alarms: Vec<String> = status.alarms.iter().map(|alarm| alarm.kind.name()).collect();
    let rows = [
        ("Size", format!("{}{}", HumanBytes(used), of_quota.unwrap_or_default())),
        ("Revision", care.revision.to_string()),
        ("Keys", counted(|it| it.kinds.iter().map(|kind| kind.count).sum())),
        ("Leases", counted(|it| it.leases as u64)),
        ("Alarms", if alarms.is_empty() { "none".to_owned() } else { alarms.join(", ") }),
    ];
    card(("Store", ""), ["", ""], rows.map(|(what, value)| [what.to_owned(), value]))
}

fn kinds(Found { care, .. }: &Found) -> String {
    let Some(survey) = &care.survey else {
        return card(("Size by kind", "Counting keys."), [], []);
    };
    let rows = survey.kinds.iter().take(KINDS_SHOWN).map(|kind| {
        let name = if kind.prefix.is_empty() {
            "other keys".to_owned()
        } else {
            escaped(&kubernetes::key(&kind.prefix))
        };
        [
            name,
            HumanCount(kind.count).to_string(),
            HumanBytes(kind.bytes).to_string().replace(' ', "&nbsp;"),
        ]
    });
    card(
        ("Size by kind", "There are no keys."),
        [&format!("counted {}", ago(survey.unix_ms)), "keys", "size"],
        rows,
    )
}

fn hot_keys(Found { care, .. }: &Found) -> String {
    let (keys, revisions) = &care.hot;
    let rows = keys
        .iter()
        .map(|(key, count)| [key_link(key, 0, &kubernetes::key(key)), count.to_string()]);
    card(
        ("Hot keys", "No key was written more than once recently."),
        [&format!("in the last {revisions} revisions"), "writes"],
        rows,
    )
}

fn slow() -> String {
    let rows = slow_calls().into_iter().map(|call| {
        let what = format!(
            "{}, {}<small>{}</small>",
            call.method,
            ago(call.unix_ms),
            escaped(&call.content)
        );
        [what, format!("{}&nbsp;ms", call.took.as_millis())]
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
