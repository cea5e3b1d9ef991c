//! Computes this member's share of each tenant's budget from the cluster-wide usage.
//!
//! Allocation is max-min fair, both among the containers of a pool and among the members of a
//! container: a consumer that needs less than an equal share gets what it needs, and the others
//! split the rest. Each member assumes that its own demand is unlimited, so an idle member can
//! start immediately. The others reduce their shares at the next usage sync.

use std::{collections::HashMap, time::Duration};

use orrery_proto::throughput::{Budgets, Container, TenantUsage};

/// Unused provisioned budget accumulates as burst credit for this many seconds, and may be spent at
/// up to [`BURST_MAX`] extra RU/s. Both values match Cosmos DB.
const CREDIT_SECS: f64 = 300.0;
const BURST_MAX: f64 = 3000.0;

/// Minimum seconds over which the remaining credit is spent, so that it is not overdrawn between
/// usage syncs.
const BURST_SECS: f64 = 1.0;

/// A tenant's consumption at one member in RU/s, and whether its demand is higher.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Usage {
    pub(super) rate: f64,
    pub(super) saturated: bool,
}

/// A container's usage at this member and at each peer.
pub(super) struct ContainerUsage<'a> {
    pub(super) container: &'a Container,
    pub(super) local: Usage,
    pub(super) peers: Vec<Usage>,
}

/// Burst credit by container, in RU. Each member computes it independently.
#[derive(Default)]
pub(super) struct Credits(HashMap<String, f64>);

impl From<&TenantUsage> for Usage {
    fn from(usage: &TenantUsage) -> Usage {
        Usage { rate: usage.rate, saturated: usage.is_hungry }
    }
}

impl Usage {
    fn demand(self) -> f64 {
        if self.saturated { f64::INFINITY } else { self.rate }
    }
}

impl ContainerUsage<'_> {
    /// Returns the cluster-wide usage.
    pub(super) fn total(&self) -> Usage {
        let sum = |a: Usage, b: &Usage| Usage {
            rate: a.rate + b.rate,
            saturated: a.saturated || b.saturated,
        };
        self.peers.iter().fold(self.local, sum)
    }
}

impl Credits {
    /// Accrues or spends credit for `time` at the given usage.
    pub(super) fn advance(&mut self, time: Duration, all: &[ContainerUsage<'_>]) {
        let credit = |usage: &ContainerUsage<'_>| {
            let name = usage.container.full_name();
            let base = f64::from(usage.container.throughput);
            // Anything above the dedicated rate came from the pool.
            let spent = usage.total().rate.min(self.dedicated(usage.container));
            let credit = self.0.get(&name).unwrap_or(&0.0) + (base - spent) * time.as_secs_f64();
            (name, credit.clamp(0.0, base * CREDIT_SECS))
        };
        self.0 = all.iter().map(credit).collect();
    }

    /// Returns this member's rate in RU/s for each container; `None` means unlimited.
    pub(super) fn rates(&self, budgets: &Budgets, all: &[ContainerUsage<'_>]) -> Vec<Option<f64>> {
        let excess = |usage: &ContainerUsage<'_>| {
            (usage.total().demand() - self.dedicated(usage.container)).max(0.0)
        };
        let excess: Vec<f64> = all.iter().map(excess).collect();
        let rate = |(idx, usage): (usize, &ContainerUsage<'_>)| {
            let container = usage.container;
            let pool = usage.container.database();
            let others = all.iter().enumerate().filter(|(other, u)| {
                container.share > 0
                    && u.container.share > 0
                    && *other != idx
                    && u.container.database() == pool
            });
            let others = others.map(|(other, u)| (excess[other], f64::from(u.container.share)));
            let pooled =
                fair_share(f64::from(budgets.pool(pool)), f64::from(container.share), others);
            let members = usage.peers.iter().map(|other| (other.demand(), 1.0));
            container
                .has_budget()
                .then(|| fair_share(self.dedicated(container) + pooled, 1.0, members))
        };
        all.iter().enumerate().map(rate).collect()
    }

    /// Returns a container's current rate, including burst credit and excluding the pool.
    fn dedicated(&self, container: &Container) -> f64 {
        let credit = self.0.get(&container.full_name()).filter(|_| container.throughput > 0);
        f64::from(container.base_rate()) + credit.map_or(0.0, |c| (c / BURST_SECS).min(BURST_MAX))
    }
}

/// Returns the weighted max-min share of `total` for a consumer with unlimited demand. `others`
/// yields the (demand, weight) of its competitors.
fn fair_share(mut total: f64, weight: f64, others: impl Iterator<Item = (f64, f64)>) -> f64 {
    if weight == 0.0 {
        return 0.0;
    }
    let mut others: Vec<_> = others.collect();
    others.sort_by(|a, b| (a.0 / a.1).total_cmp(&(b.0 / b.1)));
    let mut weights = weight + others.iter().map(|(_, weight)| weight).sum::<f64>();
    for (demand, weight) in others {
        if demand > total * weight / weights {
            break;
        }
        (total, weights) = (total - demand, weights - weight);
    }
    total * weight / weights
}

#[cfg(test)]
mod tests {
    use super::*;

    const SATURATED: Usage = Usage { rate: 0.0, saturated: true };

    fn using(rate: f64) -> Usage {
        Usage { rate, saturated: false }
    }

    fn budgets() -> Budgets {
        let budgets = r#"{"databases": [{"name": "EtcdDB", "pool": 4000}], "containers": [
            {"name": "alone", "throughput": 900},
            {"name": "one", "maxThroughput": 1000, "share": 1},
            {"name": "three", "share": 3},
            {"name": "none"}]}"#;
        serde_json::from_str(budgets).unwrap()
    }

    /// Builds the usage of each container from that of two peers.
    fn usage(budgets: &Budgets, peers: [[Usage; 2]; 4]) -> Vec<ContainerUsage<'_>> {
        let usage = |(container, peers): (_, [Usage; 2])| ContainerUsage {
            container,
            local: using(0.0),
            peers: peers.into(),
        };
        budgets.containers.iter().zip(peers).map(usage).collect()
    }

    #[test]
    fn shares_are_max_min_fair() {
        let (budgets, idle) = (budgets(), [using(0.0); 2]);
        let rates = |peers| Credits::default().rates(&budgets, &usage(&budgets, peers));
        assert_eq!(rates([idle; 4]), [Some(900.0), Some(5000.0), Some(4000.0), None]);
        let all = [SATURATED; 2];
        assert_eq!(rates([all; 4]), [Some(300.0), Some(2000.0 / 3.0), Some(1000.0), None]);
        let rates = rates([[using(100.0), SATURATED], [using(700.0); 2], idle, idle]);
        assert_eq!(rates, [Some(400.0), Some(3600.0), Some(3600.0), None]);
    }

    #[test]
    fn burst_credit_is_bounded() {
        let (budgets, idle, mut credits) = (budgets(), [using(0.0); 2], Credits::default());
        credits.advance(Duration::from_secs(3600), &usage(&budgets, [idle; 4]));
        let rates = credits.rates(&budgets, &usage(&budgets, [idle; 4]));
        assert_eq!(rates[..2], [Some(3900.0), Some(5000.0)]);
        let bursting = usage(&budgets, [[using(3900.0), using(0.0)], idle, idle, idle]);
        let has_credit = |_: &u32| {
            credits.advance(Duration::from_secs(1), &bursting);
            credits.dedicated(&budgets.containers[0]) > 900.0
        };
        assert_eq!((0..1000).take_while(has_credit).count(), 900 * 300 / 3000 - 1);
    }
}
