//! Backups and damage. Only the leader has figures of the backup; the others show 0.

use std::sync::atomic::AtomicU64;

use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};

#[derive(Default)]
pub struct Care {
    pub behind: Gauge<f64, AtomicU64>,
    pub failures: Counter,
    pub tried: Gauge,
    pub trial_failed: Gauge,
    pub unfit: Gauge,
    pub damaged: Gauge,
    pub replaced: Counter,
    pub panics: Counter,
}

impl Care {
    #[rustfmt::skip] // a table
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register("orrery_backup_behind_seconds",
            "Age of the oldest write that cannot be restored from the backup", self.behind.clone());
        registry.register("orrery_backup_failures",
            "Attempts at the backup's target that have failed", self.failures.clone());
        registry.register("orrery_backup_trial_timestamp_seconds",
            "Time of the state that the last good trial restore has reached", self.tried.clone());
        registry.register("orrery_backup_trial_failed",
            "Whether the last trial restore has failed", self.trial_failed.clone());
        registry.register("orrery_backup_unfit_members",
            "Members that could not go on with the backup if they led", self.unfit.clone());
        registry.register("orrery_member_damaged",
            "Whether this member's data is damaged, or differs from that of others", self.damaged.clone());
        registry.register("orrery_members_replaced",
            "Members that this leader has removed for one that joins", self.replaced.clone());
        registry.register("orrery_background_panics",
            "Panics that have stopped the backup or the work for a connected cluster", self.panics.clone());
    }
}
