//! Migration metrics, reported by the leader.

use prometheus_client::{
    metrics::{family::Family, gauge::Gauge},
    registry::Registry,
};

use super::Labels;

#[derive(Default)]
pub struct Migration {
    up: Family<Labels, Gauge>,
    lag: Family<Labels, Gauge>,
    diverged: Family<Labels, Gauge>,
    /// Unlabelled, because a cluster holds the data of at most one source.
    pub failing: Gauge,
}

impl Migration {
    /// Sets a source cluster's metrics. `standby` is the lag in revisions and whether the histories
    /// have diverged, if this cluster holds the source's data.
    pub fn set(&self, name: &str, is_up: bool, standby: Option<(i64, bool)>) {
        let labels = vec![("name", name.to_owned())];
        self.up.get_or_create(&labels).set(is_up.into());
        if let Some((lag, diverged)) = standby {
            self.lag.get_or_create(&labels).set(lag);
            self.diverged.get_or_create(&labels).set(diverged.into());
        }
    }

    /// Removes a source's series when its connection is deleted or leadership is lost.
    pub fn remove(&self, name: &str) {
        let labels = vec![("name", name.to_owned())];
        for family in [&self.up, &self.lag, &self.diverged] {
            family.remove(&labels);
        }
    }

    #[rustfmt::skip] // a table
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register("orrery_connected_cluster_up",
            "Whether a source cluster is reachable", self.up.clone());
        registry.register("orrery_standby_lag_revisions",
            "Number of revisions by which the following side lags", self.lag.clone());
        registry.register("orrery_standby_out_of_step",
            "Whether this cluster has diverged from its source", self.diverged.clone());
        registry.register("orrery_standby_failing",
            "Whether syncing from or to the source is failing for any reason", self.failing.clone());
    }
}
