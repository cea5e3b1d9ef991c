//! Backup, corruption and member replacement metrics. Backup values are 0 except on the leader.

use std::sync::atomic::AtomicU64;

use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};

#[derive(Default)]
pub struct Admin {
    pub backup_lag: Gauge<f64, AtomicU64>,
    pub backup_failures: Counter,
    pub restore_test_time: Gauge,
    pub restore_test_failed: Gauge,
    pub unfit_members: Gauge,
    pub corrupt: Gauge,
    pub replacements: Counter,
    pub panics: Counter,
}

impl Admin {
    #[rustfmt::skip] // a table
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register("orrery_backup_behind_seconds",
            "Age of the oldest write that cannot be restored from the backup", self.backup_lag.clone());
        registry.register("orrery_backup_failures",
            "Number of failed backup store operations", self.backup_failures.clone());
        registry.register("orrery_backup_trial_timestamp_seconds",
            "Unix time of the state reached by the last successful restore test", self.restore_test_time.clone());
        registry.register("orrery_backup_trial_failed",
            "Whether the last restore test failed", self.restore_test_failed.clone());
        registry.register("orrery_backup_unfit_members",
            "Number of members that could not continue the backup if elected leader", self.unfit_members.clone());
        registry.register("orrery_member_damaged",
            "Whether this member's data is corrupt or differs from its peers'", self.corrupt.clone());
        registry.register("orrery_members_replaced",
            "Number of members that this leader replaced with a joining member", self.replacements.clone());
        registry.register("orrery_background_panics",
            "Number of panics that stopped a backup or migration task", self.panics.clone());
    }
}
