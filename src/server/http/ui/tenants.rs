//! Overview cards for tenants and prefix quotas.

use indicatif::{HumanBytes, HumanCount};

use super::html::{card, escape};
use base::proto::throughput::{Limit, TenantUsage, ThroughputResponse};

/// Maximum rows per card; the busiest or fullest come first.
const ROWS_MAX: usize = 12;

/// Prefix quota usage, in percent, at which the page warns.
const FULL_PERCENT: u64 = 90;

/// Renders the cards, or nothing if no rate limits are configured.
pub(super) fn cards(resp: &ThroughputResponse) -> String {
    if resp.tenants.is_empty() {
        return String::new();
    }
    let mut tenants: Vec<&TenantUsage> = resp.tenants.iter().collect();
    tenants.sort_by(|a, b| b.rate.total_cmp(&a.rate));
    let tenants = tenants.into_iter().take(ROWS_MAX).map(|it| {
        let throttled = HumanCount(it.minutes.iter().map(|minute| minute.throttled).sum());
        [escape(&it.name), format!("{:.0}", it.rate), throttled.to_string()]
    });
    let limits = fullest(resp).map(|(percent, it)| {
        let stored = format!("{} keys, {}", HumanCount(it.keys), HumanBytes(it.bytes));
        [format!("{}<small>{stored}</small>", escape(&it.prefix)), format!("{percent}&nbsp;%")]
    });
    card(("Tenants", ""), ["name", "RU/s", "throttled in an hour"], tenants)
        + &card(("Storage limits", "None configured."), ["prefix", "used"], limits)
}

/// Returns a warning for each prefix at or near its quota.
pub(super) fn warnings(resp: &ThroughputResponse) -> impl Iterator<Item = String> {
    let full = fullest(resp).filter(|(percent, _)| *percent >= FULL_PERCENT);
    full.map(|(percent, it)| {
        format!("The keys under {} are at {percent} % of their limit.", it.prefix)
    })
}

/// Returns the usage of the fullest prefixes, each with the percentage used of its key or byte
/// quota, whichever is higher.
fn fullest(resp: &ThroughputResponse) -> impl Iterator<Item = (u64, &Limit)> {
    let percent = |used: u64, limit| (used * 100).checked_div(limit).unwrap_or(0);
    let pairs = resp.in_force.iter().flat_map(|it| it.limits()).zip(&resp.stored);
    let mut all: Vec<_> = pairs
        .map(|(limit, it)| (percent(it.keys, limit.keys).max(percent(it.bytes, limit.bytes)), it))
        .collect();
    all.sort_by_key(|(percent, _)| std::cmp::Reverse(*percent));
    all.into_iter().take(ROWS_MAX)
}
