//! Table and JSON output of rate limits and usage.

use indicatif::{HumanBytes, HumanCount};
use serde_json::{Value, json};

use orrery_cli::table::{Column, table};
use orrery_proto::{
    rate_limit::{SYSTEM_DATABASE, cost::Units},
    throughput::{Budgets, Container, Limit, MinuteOfUsage, TenantUsage, ThroughputResponse},
};

const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// Maximum users, certificates and prefixes per tenant in the table. JSON output has all of them.
const NAMES_SHOWN: usize = 10;

/// The sparkline covers one hour: its number of bars, and the minutes per bar.
const BAR_COUNT: usize = 20;
const BAR_MINUTES: usize = 3;

pub(super) fn json(resp: &ThroughputResponse) -> String {
    let minute = |minute: &MinuteOfUsage| {
        let units = Units(minute.hundredths).get();
        json!({ "requestUnits": units, "requests": minute.requests, "throttled": minute.throttled })
    };
    let tenant = |usage: &TenantUsage| {
        let minutes: Value = usage.minutes.iter().map(minute).collect();
        json!({ "name": usage.name, "rate": usage.rate.round(), "minutes": minutes })
    };
    let all = json!({
        "budgets": resp.budgets(),
        "tenants": resp.tenants.iter().map(tenant).collect::<Value>(),
        "stored": resp.stored,
        "unreachableMembers": resp.silent,
    });
    format!("{all:#}\n")
}

pub(super) fn tables(resp: &ThroughputResponse) -> String {
    let (budgets, left, right) = (resp.budgets(), Column::left, Column::right);
    if !budgets.is_enabled() {
        return "There are no budgets. `orrery rate-limit set --observe` starts metering.\n"
            .to_owned();
    }
    let waited = if budgets.observe { "WOULD WAIT" } else { "WAITED" };
    let columns = [
        left("TENANT"),
        left("FOR"),
        left("BUDGET"),
        right("RU/S"),
        left("LAST HOUR"),
        right("RU"),
        right(waited),
    ];
    // A newly created container may not have usage data yet.
    let names = budgets.containers.iter().map(Container::full_name);
    let unused = names.filter(|name| resp.tenants.iter().all(|usage| usage.name != *name));
    let unused = unused.map(|name| TenantUsage { name, ..Default::default() });
    let tenants = resp.tenants.iter().cloned().chain(unused);
    let mut parts = vec![table(columns, tenants.map(|usage| tenant(&budgets, &usage)))];
    if !budgets.limits.is_empty() {
        let rows = budgets.limits.iter().map(|quota| limit(quota, &resp.stored));
        parts.push(table([left("PREFIX"), right("KEYS"), right("BYTES")], rows));
    }
    let mut notes = String::new();
    for db in &budgets.databases {
        notes += &format!("The pool of {} has {} RU/s.\n", db.name, db.pool);
    }
    for name in &resp.silent {
        notes += &format!("Member {name} did not respond; its usage is missing.\n");
    }
    if budgets.observe {
        notes += "Observe mode: nothing is throttled.\n";
    }
    parts.extend((!notes.is_empty()).then_some(notes));
    parts.join("\n")
}

fn tenant(budgets: &Budgets, usage: &TenantUsage) -> [String; 7] {
    let container = budgets.containers.iter().find(|c| c.full_name() == usage.name);
    let matches = match (container, usage.name.split_once('/')) {
        (Some(container), _) => selectors(container),
        (None, Some((SYSTEM_DATABASE, "admins"))) => budgets.admins().join(", "),
        (None, Some((SYSTEM_DATABASE, _))) => "nodes, leaders, locks".to_owned(),
        (None, _) => "all others".to_owned(),
    };
    let sum = |field: fn(&MinuteOfUsage) -> u64| usage.minutes.iter().map(field).sum::<u64>();
    let throttled = sum(|minute| minute.throttled);
    let waited = 100.0 * throttled as f64 / sum(|m| m.requests).max(throttled).max(1) as f64;
    [
        usage.name.clone(),
        matches,
        budgets.describe(&usage.name),
        format!("{:.0}", usage.rate),
        sparkline(&usage.minutes),
        HumanCount(sum(|minute| minute.hundredths) / 100).to_string(),
        format!("{waited:.1} %"),
    ]
}

fn selectors(container: &Container) -> String {
    let kinds =
        [("user ", &container.users), ("CN=", &container.certificates), ("", &container.prefixes)];
    let named = kinds
        .into_iter()
        .flat_map(|(kind, names)| names.iter().map(move |name| format!("{kind}{name}")));
    let all: Vec<String> =
        named.chain(container.is_default().then(|| "all others".to_owned())).collect();
    match all.split_at_checked(NAMES_SHOWN) {
        Some((listed, rest @ [_, ..])) => format!("{} and {} more", listed.join(", "), rest.len()),
        Some(_) | None => all.join(", "),
    }
}

/// Renders a sparkline, oldest first, scaled to the tenant's own peak.
fn sparkline(minutes: &[MinuteOfUsage]) -> String {
    let total = |chunk: &[MinuteOfUsage]| chunk.iter().map(|minute| minute.hundredths).sum();
    let mut sums: Vec<u64> = minutes.chunks(BAR_MINUTES).map(total).collect();
    sums.resize(BAR_COUNT, 0);
    let max = sums.iter().copied().max().unwrap_or(0);
    let bar = |sum: &u64| match *sum {
        0 => '·',
        sum => BARS[((sum - 1) * BARS.len() as u64 / max) as usize],
    };
    sums.iter().rev().map(bar).collect()
}

fn limit(limit: &Limit, stored: &[Limit]) -> [String; 3] {
    let stored = stored.iter().find(|usage| usage.prefix == limit.prefix);
    let cell = |part: fn(&Limit) -> u64, text: fn(u64) -> String| {
        let stored = stored.map_or("?".to_owned(), |usage| text(part(usage)));
        if part(limit) == 0 { stored } else { format!("{stored} of {}", text(part(limit))) }
    };
    [
        limit.prefix.clone(),
        cell(|limit| limit.keys, |keys| HumanCount(keys).to_string()),
        cell(|limit| limit.bytes, |bytes| HumanBytes(bytes).to_string()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sparkline_puts_newest_last() {
        let minute = |hundredths| MinuteOfUsage { hundredths, ..MinuteOfUsage::default() };
        let minutes = [400, 400, 0, 0, 0, 0, 400, 0, 0, 1].map(minute);
        assert_eq!(sparkline(&minutes), "················▁▄·█");
    }
}
