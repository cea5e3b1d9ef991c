//! Overview cards for tenants and prefix quotas.

use indicatif::{HumanBytes, HumanCount};

use super::html::{card, escape};
use base::proto::throughput::{TenantUsage, ThroughputResponse};

/// Maximum rows per card; the busiest or fullest come first.
const ROWS_MAX: usize = 12;

/// Renders the cards, or nothing if no rate limits are configured.
pub(super) fn cards(resp: &ThroughputResponse) -> String {
    if resp.tenants.is_empty() {
        return String::new();
    }
    let budgets = resp.budgets();
    let mut tenants: Vec<&TenantUsage> = resp.tenants.iter().collect();
    tenants.sort_by(|a, b| b.rate.total_cmp(&a.rate));
    let tenants = tenants.into_iter().take(ROWS_MAX).map(|tenant| {
        let throttled = HumanCount(tenant.minutes.iter().map(|minute| minute.throttled).sum());
        let (name, budget) = (escape(&tenant.name), budgets.describe(&tenant.name));
        let name = format!("{name}<small>budget: {budget}</small>");
        [name, format!("{:.0}", tenant.rate), throttled.to_string()]
    });
    let limits = resp.quota_use().into_iter().take(ROWS_MAX).map(|(percent, usage)| {
        let stored = format!("{} keys, {}", HumanCount(usage.keys), HumanBytes(usage.bytes));
        [format!("{}<small>{stored}</small>", escape(&usage.prefix)), format!("{percent}&nbsp;%")]
    });
    card(("Tenants", ""), ["name", "RU/s", "throttled/h"], tenants)
        + &card(("Prefix quotas", "None configured."), ["prefix", "used"], limits)
}
