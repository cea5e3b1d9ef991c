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
    let tenants = tenants.into_iter().take(ROWS_MAX).map(|tenant| {
        let throttled = HumanCount(tenant.minutes.iter().map(|minute| minute.throttled).sum());
        [escape(&tenant.name), format!("{:.0}", tenant.rate), throttled.to_string()]
    });
    let limits = fullest(resp).map(|(percent, usage)| {
        let stored = format!("{} keys, {}", HumanCount(usage.keys), HumanBytes(usage.bytes));
        [format!("{}<small>{stored}</small>", escape(&usage.prefix)), format!("{percent}&nbsp;%")]
    });
    card(("Tenants", ""), ["name", "RU/s", "throttled in an hour"], tenants)
        + &card(("Prefix quotas", "None configured."), ["prefix", "used"], limits)
}

/// Returns a warning for each prefix at or near its quota.
pub(super) fn warnings(resp: &ThroughputResponse) -> impl Iterator<Item = String> {
    let full = fullest(resp).filter(|(percent, _)| *percent >= FULL_PERCENT);
    full.map(|(percent, usage)| {
        format!("The keys under {} are at {percent} % of their limit.", usage.prefix)
    })
}

/// Returns the usage of the fullest prefixes, each with the percentage used of its key or byte
/// quota, whichever is higher.
fn fullest(resp: &ThroughputResponse) -> impl Iterator<Item = (u64, &Limit)> {
    let percent = |used: u64, limit| (used * 100).checked_div(limit).unwrap_or(0);
    let highest = |usage: &Limit, limit: &Limit| {
        percent(usage.keys, limit.keys).max(percent(usage.bytes, limit.bytes))
    };
    let pairs = resp.in_force.iter().flat_map(|config| config.limits()).zip(&resp.stored);
    let mut all: Vec<_> = pairs.map(|(limit, usage)| (highest(usage, limit), usage)).collect();
    all.sort_by_key(|(percent, _)| std::cmp::Reverse(*percent));
    all.into_iter().take(ROWS_MAX)
}
