//! Overview cards for tenants and prefix quotas.

use indicatif::{HumanBytes, HumanCount};
use maud::{Markup, html};

use super::html::{self, card, text};
use orrery_proto::throughput::{TenantUsage, ThroughputResponse};

/// Maximum rows per card; the busiest or fullest come first.
const ROWS_MAX: usize = 12;

/// Renders the cards, or nothing if no rate limits are configured.
pub(super) fn cards(resp: &ThroughputResponse) -> Markup {
    if resp.tenants.is_empty() {
        return html! {};
    }
    let budgets = resp.budgets();
    let mut tenants: Vec<&TenantUsage> = resp.tenants.iter().collect();
    tenants.sort_by(|a, b| b.rate.total_cmp(&a.rate));
    let tenants = tenants.into_iter().take(ROWS_MAX).map(|tenant| {
        let throttled = HumanCount(tenant.minutes.iter().map(|minute| minute.throttled).sum());
        let budget = text(budgets.describe(&tenant.name));
        let name = html! { (text(&tenant.name)) small { "budget: " (budget) } };
        [name, text(format!("{:.0}", tenant.rate)), text(throttled)]
    });
    let limits = resp.quota_use().into_iter().take(ROWS_MAX).map(|(percent, usage)| {
        let stored = format!("{} keys, {}", HumanCount(usage.keys), HumanBytes(usage.bytes));
        let prefix = html::key(usage.prefix.as_bytes());
        [html! { (prefix) small { (stored) } }, html! { (percent) "\u{a0}%" }]
    });
    html! {
        (card(("Tenants", ""), ["name", "RU/s", "throttled/h"], tenants))
        (card(("Prefix quotas", "None configured."), ["prefix", "used"], limits))
    }
}
