//! Connected clusters, as the leader sees them.

use prometheus_client::{
    metrics::{family::Family, gauge::Gauge},
    registry::Registry,
};

use super::Labels;

#[derive(Default)]
pub struct Connected {
    up: Family<Labels, Gauge>,
    lag: Family<Labels, Gauge>,
    out_of_step: Family<Labels, Gauge>,
    /// Of the one source whose data this cluster holds.
    pub failing: Gauge,
}

impl Connected {
    /// Whether a cluster answers and, if this one holds its data, the lag in revisions and whether
    /// their histories differ.
    pub fn show(&self, name: &str, is_up: bool, standby: Option<(i64, bool)>) {
        let labels = vec![("name", name.to_owned())];
        self.up.get_or_create(&labels).set(is_up.into());
        if let Some((lag, is_apart)) = standby {
            self.lag.get_or_create(&labels).set(lag);
            self.out_of_step.get_or_create(&labels).set(is_apart.into());
        }
    }

    /// A connection is gone, or this member no longer leads.
    pub fn forget(&self, name: &str) {
        let labels = vec![("name", name.to_owned())];
        for family in [&self.up, &self.lag, &self.out_of_step] {
            family.remove(&labels);
        }
    }

    #[rustfmt::skip] // a table
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register("orrery_connected_cluster_up",
            "Whether a connected cluster answers", self.up.clone());
        registry.register("orrery_standby_lag_revisions",
            "Revisions that the side which follows lacks", self.lag.clone());
        registry.register("orrery_standby_out_of_step",
            "Whether this cluster and its source have different histories", self.out_of_step.clone());
        registry.register("orrery_standby_failing",
            "Whether following the source, or keeping it in step, fails for any reason", self.failing.clone());
    }
}
