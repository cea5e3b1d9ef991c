//! Computes this member's share of each tenant's budget from the cluster-wide usage.
//!
//! Allocation is max-min fair, both among the containers of a pool and among the members of a
//! container: a consumer that needs less than an equal share gets what it needs, and the others
//! split the rest. Each member assumes that its own demand is unlimited, so an idle member can
//! start immediately. The others reduce their shares at the next usage sync.

use std::{collections::HashMap, time::Duration};

use base::proto::throughput::{Budgets, Container, TenantUsage};

/// Unused provisioned budget accumulates as burst credit for this many seconds, and may be spent at
/// up to [`BURST_MAX`] extra RU/s. Both values match Cosmos DB.
const CREDIT_SECS: f64 = 300.0;
const BURST_MAX: f64 = 3000.0;

/// Minimum seconds over which the remaining credit is spent, so that it is not overdrawn between
/// usage syncs.
const BURST_SECS: f64 = 1.0;

/// A tenant's consumption at one member in RU/s, and whether its demand is higher.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Use {
    pub(super) rate: f64,
    pub(super) is_hungry: bool,
}

/// A container's usage at this member and at each peer.
pub(super) struct Uses<'a> {
    pub(super) container: &'a Container,
    pub(super) here: Use,
    pub(super) others: Vec<Use>,
}

/// Burst credit by container, in RU. Each member computes it independently.
#[derive(Default)]
pub(super) struct Credits(HashMap<String, f64>);

impl From<&TenantUsage> for Use {
    fn from(usage: &TenantUsage) -> Use {
        Use { rate: usage.rate, is_hungry: usage.is_hungry }
    }
}

impl Use {
    fn wanted(self) -> f64 {
        if self.is_hungry { f64::INFINITY } else { self.rate }
    }
}

impl Uses<'_> {
    /// Returns the cluster-wide usage.
    pub(super) fn total(&self) -> Use {
        let sum =
            |a: Use, b: &Use| Use { rate: a.rate + b.rate, is_hungry: a.is_hungry || b.is_hungry };
        self.others.iter().fold(self.here, sum)
    }
}

impl Credits {
    /// Accrues or spends credit for `time` at the given usage.
    pub(super) fn pass(&mut self, time: Duration, all: &[Uses<'_>]) {
        let credit = |uses: &Uses<'_>| {
            let (name, own) = (uses.container.full_name(), f64::from(uses.container.throughput));
            // Anything above the dedicated rate came from the pool.
            let spent = uses.total().rate.min(self.own(uses.container));
            let credit = self.0.get(&name).unwrap_or(&0.0) + (own - spent) * time.as_secs_f64();
            (name, credit.clamp(0.0, own * CREDIT_SECS))
        };
        self.0 = all.iter().map(credit).collect();
    }

    /// Returns this member's rate in RU/s for each container; `None` means unlimited.
    pub(super) fn rates(&self, budgets: &Budgets, all: &[Uses<'_>]) -> Vec<Option<f64>> {
        let beyond = |uses: &Uses<'_>| (uses.total().wanted() - self.own(uses.container)).max(0.0);
        let beyond: Vec<f64> = all.iter().map(beyond).collect();
        let rate = |(at, uses): (usize, &Uses<'_>)| {
            let (container, database) = (uses.container, uses.container.database());
            let rivals = all.iter().enumerate().filter(|(other, it)| {
                container.share > 0
                    && it.container.share > 0
                    && *other != at
                    && it.container.database() == database
            });
            let rivals = rivals.map(|(other, it)| (beyond[other], f64::from(it.container.share)));
            let pooled =
                part(f64::from(budgets.pool(database)), f64::from(container.share), rivals);
            let members = uses.others.iter().map(|other| (other.wanted(), 1.0));
            container.has_budget().then(|| part(self.own(container) + pooled, 1.0, members))
        };
        all.iter().enumerate().map(rate).collect()
    }

    /// Returns a container's current rate, including burst credit and excluding the pool.
    fn own(&self, container: &Container) -> f64 {
        let credit = self.0.get(&container.full_name()).filter(|_| container.throughput > 0);
        f64::from(container.own()) + credit.map_or(0.0, |it| (it / BURST_SECS).min(BURST_MAX))
    }
}

/// Returns the weighted max-min share of `total` for a consumer with unlimited demand. `others`
/// yields the (demand, weight) of its competitors.
fn part(mut total: f64, weight: f64, others: impl Iterator<Item = (f64, f64)>) -> f64 {
    if weight == 0.0 {
        return 0.0;
    }
    let mut others: Vec<_> = others.collect();
    others.sort_by(|a, b| (a.0 / a.1).total_cmp(&(b.0 / b.1)));
    let mut weights = weight + others.iter().map(|(_, weight)| weight).sum::<f64>();
    for (wanted, weight) in others {
        if wanted > total * weight / weights {
            break;
        }
        (total, weights) = (total - wanted, weights - weight);
    }
    total * weight / weights
}

#[cfg(test)]
mod tests {
    use super::*;

    const HUNGRY: Use = Use { rate: 0.0, is_hungry: true };

    fn using(rate: f64) -> Use {
        Use { rate, is_hungry: false }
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
    fn uses(budgets: &Budgets, others: [[Use; 2]; 4]) -> Vec<Uses<'_>> {
        let uses = |(container, others): (_, [Use; 2])| Uses {
            container,
            here: using(0.0),
            others: others.into(),
        };
        budgets.containers.iter().zip(others).map(uses).collect()
    }

    #[test]
    fn members_and_containers_divide_what_modest_ones_leave() {
        let (budgets, idle) = (budgets(), [using(0.0); 2]);
        let rates = |others| Credits::default().rates(&budgets, &uses(&budgets, others));
        assert_eq!(rates([idle; 4]), [Some(900.0), Some(5000.0), Some(4000.0), None]);
        let all = [HUNGRY; 2];
        assert_eq!(rates([all; 4]), [Some(300.0), Some(2000.0 / 3.0), Some(1000.0), None]);
        let rates = rates([[using(100.0), HUNGRY], [using(700.0); 2], idle, idle]);
        assert_eq!(rates, [Some(400.0), Some(3600.0), Some(3600.0), None]);
    }

    #[test]
    fn idle_time_is_spent_later_within_bounds() {
        let (budgets, idle, mut credits) = (budgets(), [using(0.0); 2], Credits::default());
        credits.pass(Duration::from_secs(3600), &uses(&budgets, [idle; 4]));
        assert_eq!(
            credits.rates(&budgets, &uses(&budgets, [idle; 4]))[..2],
            [Some(3900.0), Some(5000.0)]
        );
        let bursting = uses(&budgets, [[using(3900.0), using(0.0)], idle, idle, idle]);
        let is_left = |_: &u32| {
            credits.pass(Duration::from_secs(1), &bursting);
            credits.own(&budgets.containers[0]) > 900.0
        };
        assert_eq!((0..1000).take_while(is_left).count(), 900 * 300 / 3000 - 1);
    }
}
