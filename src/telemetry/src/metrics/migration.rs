//! Migration metrics, reported by the leader.

use prometheus_client::metrics::gauge::Gauge;

use crate::{Family, metrics};

metrics! {
    pub struct Migration {
        up: Family<Gauge, 1> = Family::new(["name"]), "orrery_connected_cluster_up",
            "Whether a source cluster is reachable";
        lag: Family<Gauge, 1> = Family::new(["name"]), "orrery_standby_lag_revisions",
            "Replication lag between this cluster and its source, in revisions";
        diverged: Family<Gauge, 1> = Family::new(["name"]), "orrery_standby_out_of_step",
            "Whether this cluster has diverged from its source";
        // Unlabelled, because a cluster holds the data of at most one source.
        pub failing: Gauge, "orrery_standby_failing",
            "Whether syncing from or to the source is failing for any reason";
    }
}

impl Migration {
    /// Sets a source cluster's metrics. `standby` is the lag in revisions and whether the histories
    /// have diverged, if this cluster holds the source's data.
    pub fn set(&self, name: &str, is_up: bool, standby: Option<(i64, bool)>) {
        let labels = self.up.labels([name]);
        self.up.get_or_create(&labels).set(is_up.into());
        if let Some((lag, diverged)) = standby {
            self.lag.get_or_create(&labels).set(lag);
            self.diverged.get_or_create(&labels).set(diverged.into());
        }
    }

    /// Removes a source's series when its connection is deleted or leadership is lost.
    pub fn remove(&self, name: &str) {
        let labels = self.up.labels([name]);
        for family in [&self.up, &self.lag, &self.diverged] {
            family.remove(&labels);
        }
    }
}
