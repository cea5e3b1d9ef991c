//! Splits the cost of a request among the tenants whose keys it touched.
//!
//! Each tenant pays the base cost of its part, or the cost of the measured work on its keys if
//! that is higher. For example, `get /shop --prefix --limit 1 --sort-by VALUE` reads 50,000 values
//! of tenant `/shop/` and returns one. At about 330 bytes per key and value, the base cost is
//! 2.74 RU and the work costs about 14,000 RU.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::tenants::Payers;
use orrery_proto::rate_limit::cost::{self, OpCost, REPLACE, Units};
use orrery_storage::metering::Work;

/// Cost of each kind of [`Work`] in hundredths of an RU, from its CPU time relative to a get.
const SCAN: u64 = 200;
const ROW: u64 = 5;
const SEEK: u64 = 20;
const KIB_READ: u64 = 10;
const KIB_WRITTEN: u64 = 200;

/// One tenant's part of the cost of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct TenantCost {
    pub(super) units: Units,
    pub(super) keys_deleted: u64,
}

/// Returns the costs by tenant index. Each entry of `work` has a key of the segment it was done in.
pub(super) fn split(
    payers: &Payers,
    items: &[OpCost],
    work: &[(Bytes, Work)],
) -> BTreeMap<usize, TenantCost> {
    let mut measured: BTreeMap<usize, Work> = BTreeMap::new();
    work.iter().for_each(|(key, work)| *measured.entry(payers.for_key(key)).or_default() += *work);
    let mut costs: BTreeMap<usize, TenantCost> = BTreeMap::new();
    for item in items {
        let tenants = payers.for_range(item.keys.as_ref());
        // Split evenly if no work was measured, as when a source cluster served the request.
        let weights = tenants.iter().map(|idx| measured.get(idx).map_or(0, weight) * 1000 + 1);
        let total: u128 = weights.clone().sum();
        for (idx, weight) in tenants.iter().zip(weights) {
            let part = |whole: u64| ((u128::from(whole) * weight + total / 2) / total) as u64;
            let cost = costs.entry(*idx).or_default();
            cost.units += Units(part(item.units.0));
            cost.keys_deleted += part(item.deleted);
        }
    }
    for (idx, work) in measured {
        let cost = costs.entry(idx).or_default();
        cost.units = cost.units.max(work_cost(&work));
        cost.keys_deleted = cost.keys_deleted.max(work.keys_deleted);
    }
    costs
}

/// Returns the cost of measured work. The cost of a deletion includes finding the key.
pub(super) fn work_cost(work: &Work) -> Units {
    let bytes = (KIB_READ * work.bytes_read + KIB_WRITTEN * work.bytes_written) / 1024;
    let reading = SCAN * work.scans + ROW * work.rows + SEEK * work.seeks;
    Units((reading + bytes).max(REPLACE * work.keys_deleted))
}

/// Returns a tenant's weight for splitting the base cost of a range that spans tenants.
fn weight(work: &Work) -> u128 {
    let base = cost::listed(true, work.rows as usize, work.bytes_read as usize);
    u128::from(base.0 + REPLACE * work.keys_deleted)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::rate_limit::tenants::Tenants;

    /// Returns the costs for `a/`, `b/` and all other keys.
    fn costs(items: &[(&'static str, &'static str, u64)], rows: [u64; 2]) -> [u64; 3] {
        let budgets = r#"{"containers": [{"name": "a", "prefixes": ["a/"], "throughput": 400},
            {"name": "b", "prefixes": ["b/"], "throughput": 400}]}"#;
        let tenants = Arc::new(Tenants::new(serde_json::from_str(budgets).unwrap(), "", &[]));
        let item = |&(key, end, units): &(&'static str, &'static str, u64)| {
            OpCost::new(&key.into(), &end.into(), Units(units))
        };
        let [a, b] = rows.map(|rows| Work { rows, ..Work::default() });
        let items: Vec<OpCost> = items.iter().map(item).collect();
        let costs = split(&tenants.payers("", None), &items, &[("a/".into(), a), ("b/".into(), b)]);
        [0, 1, 2].map(|idx| costs.get(&idx).map_or(0, |cost| cost.units.0))
    }

    #[test]
    fn charges_each_tenant_for_own_keys() {
        assert_eq!(costs(&[("x", "", 1), ("b/1", "", 20), ("a/1", "", 300)], [0, 0]), [300, 20, 1]);
        assert_eq!(costs(&[("a", "z", 4000)], [30, 10]), [3000, 1000, 0]);
    }

    #[test]
    fn selective_scan_is_charged_for_work() {
        assert_eq!(costs(&[("a", "z", 200)], [0, 50_000]), [0, 250_000, 0]);
    }
}
