//! Table and JSON output of rate limits and usage.

use indicatif::{HumanBytes, HumanCount};
use serde_json::{Value, json};

use base::{
    proto::throughput::{
        Budgets, Container, Limit, MinuteOfUsage, TenantUsage, ThroughputResponse,
    },
    rate_limit::{SYSTEM_DATABASE, cost::Units},
    tool::table::{Column, table},
};

const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// Maximum users, certificates and prefixes per tenant in the table. JSON output has all of them.
const NAMES_SHOWN: usize = 10;

/// The sparkline covers one hour: its number of bars, and the minutes per bar.
const BAR_COUNT: usize = 20;
const BAR_MINUTES: usize = 3;

pub(super) fn json(resp: &ThroughputResponse) -> String {
    let minute = |it: &MinuteOfUsage| json!({ "requestUnits": Units(it.hundredths).get(), "requests": it.requests, "throttled": it.throttled });
    let tenant = |it: &TenantUsage| {
        let minutes: Value = it.minutes.iter().map(minute).collect();
        json!({ "name": it.name, "rate": it.rate.round(), "minutes": minutes })
    };
    let all = json!({
        "budgets": budgets(resp),
        "tenants": resp.tenants.iter().map(tenant).collect::<Value>(),
        "stored": resp.stored,
        "silentMembers": resp.silent,
    });
    format!("{all:#}\n")
}

pub(super) fn tables(resp: &ThroughputResponse) -> String {
    let (budgets, left, right) = (budgets(resp), Column::left, Column::right);
    if !budgets.is_enabled() {
        return "There are no budgets. `orrery throughput set --observe` starts metering.\n"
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
    let unused = budgets
        .containers
        .iter()
        .map(|it| TenantUsage { name: it.full_name(), ..Default::default() });
    let unused = unused.filter(|it| resp.tenants.iter().all(|used| used.name != it.name));
    let tenants = resp.tenants.iter().cloned().chain(unused);
    let mut parts = vec![table(columns, tenants.map(|usage| tenant(&budgets, &usage)))];
    if !budgets.limits.is_empty() {
        let rows = budgets.limits.iter().map(|it| limit(it, &resp.stored));
        parts.push(table([left("PREFIX"), right("KEYS"), right("BYTES")], rows));
    }
    let pools = budgets
        .databases
        .iter()
        .map(|it| format!("The pool of {} has {} RU/s.\n", it.name, it.pool));
    let missing = resp
        .silent
        .iter()
        .map(|name| format!("Member {name} did not respond; its usage is missing.\n"));
    let observed = budgets.observe.then(|| "Observe mode: nothing is throttled.\n".to_owned());
    parts.extend(
        Some(pools.chain(missing).chain(observed).collect::<String>()).filter(|it| !it.is_empty()),
    );
    parts.join("\n")
}

fn budgets(resp: &ThroughputResponse) -> Budgets {
    resp.in_force.as_ref().and_then(|it| it.budgets.clone()).unwrap_or_default()
}

fn tenant(budgets: &Budgets, usage: &TenantUsage) -> [String; 7] {
    let container = budgets.containers.iter().find(|it| it.full_name() == usage.name);
    let (matches, budget) = match (container, usage.name.split_once('/')) {
        (Some(container), _) => (selectors(container), budget(container)),
        (None, Some((SYSTEM_DATABASE, "admins"))) => {
            (budgets.admins().join(", "), "none".to_owned())
        }
        (None, Some((SYSTEM_DATABASE, _))) => {
            ("nodes, leaders, locks".to_owned(), budgets.heartbeats().to_string())
        }
        (None, _) => ("all others".to_owned(), "none".to_owned()),
    };
    let sum = |field: fn(&MinuteOfUsage) -> u64| usage.minutes.iter().map(field).sum::<u64>();
    let waited = 100.0 * sum(|it| it.throttled) as f64
        / sum(|it| it.requests).max(sum(|it| it.throttled)).max(1) as f64;
    [
        usage.name.clone(),
        matches,
        budget,
        format!("{:.0}", usage.rate),
        sparkline(&usage.minutes),
        HumanCount(sum(|it| it.hundredths) / 100).to_string(),
        format!("{waited:.1} %"),
    ]
}

fn selectors(container: &Container) -> String {
    let kinds =
        [("user ", &container.users), ("CN=", &container.certificates), ("", &container.prefixes)];
    let named = kinds
        .into_iter()
        .flat_map(|(kind, names)| names.iter().map(move |it| format!("{kind}{it}")));
    let all: Vec<String> =
        named.chain(container.is_default().then(|| "all others".to_owned())).collect();
    match all.split_at_checked(NAMES_SHOWN) {
        Some((listed, rest @ [_, ..])) => format!("{} and {} more", listed.join(", "), rest.len()),
        Some(_) | None => all.join(", "),
    }
}

fn budget(container: &Container) -> String {
    let own = match (container.throughput, container.max_throughput) {
        (0, 0) => None,
        (0, max) => Some(format!("{} to {max}", max / 10)),
        (rate, _) => Some(rate.to_string()),
    };
    let share = (container.share > 0).then(|| format!("share {}", container.share));
    let parts: Vec<String> = own.into_iter().chain(share).collect();
    if parts.is_empty() { "none".to_owned() } else { parts.join(" + ") }
}

/// Renders a sparkline, oldest first, scaled to the tenant's own peak.
fn sparkline(minutes: &[MinuteOfUsage]) -> String {
    let mut sums: Vec<u64> = minutes
        .chunks(BAR_MINUTES)
        .map(|chunk| chunk.iter().map(|it| it.hundredths).sum())
        .collect();
    sums.resize(BAR_COUNT, 0);
    let max = sums.iter().copied().max().unwrap_or(0);
    let bar = |sum: &u64| match *sum {
        0 => '·',
        sum => BARS[((sum - 1) * BARS.len() as u64 / max) as usize],
    };
    sums.iter().rev().map(bar).collect()
}

fn limit(limit: &Limit, stored: &[Limit]) -> [String; 3] {
    let stored = stored.iter().find(|it| it.prefix == limit.prefix);
    let cell = |part: fn(&Limit) -> u64, text: fn(u64) -> String| {
        let stored = stored.map_or("?".to_owned(), |it| text(part(it)));
        if part(limit) == 0 { stored } else { format!("{stored} of {}", text(part(limit))) }
    };
    [
        limit.prefix.clone(),
        cell(|it| it.keys, |keys| HumanCount(keys).to_string()),
        cell(|it| it.bytes, |bytes| HumanBytes(bytes).to_string()),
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
