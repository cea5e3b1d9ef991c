//! Backup, corruption, encryption, audit and member replacement metrics. Backup values are 0 except
//! on the leader.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::{counter::Counter, gauge::Gauge};

use crate::metrics;

metrics! {
    pub struct Admin {
        pub backup_lag: Gauge<f64, AtomicU64>, "orrery_backup_behind_seconds",
            "Age of the oldest write that cannot be restored from the backup";
        pub backup_failures: Counter, "orrery_backup_failures",
            "Number of failed backup store operations";
        pub restore_test_time: Gauge, "orrery_backup_trial_timestamp_seconds",
            "Unix time of the state reached by the last successful restore test";
        pub restore_test_failed: Gauge, "orrery_backup_trial_failed",
            "Whether the last restore test failed";
        pub ineligible_members: Gauge, "orrery_backup_ineligible_members",
            "Number of members that could not continue the backup if elected leader";
        pub corrupt: Gauge, "orrery_member_damaged",
            "Whether this member's data is corrupt or differs from its peers'";
        pub master_key_unavailable: Gauge, "orrery_encryption_master_key_unavailable",
            "Whether this member lacks a master key that it would need to restart";
        pub audit_enabled: Gauge, "orrery_audit_enabled",
            "Whether auditing is enabled for the cluster";
        pub audit_failing: Gauge, "orrery_audit_log_failing",
            "Whether this member's audit log cannot be written, or is stalled";
        pub audit_unwritten: Gauge, "orrery_audit_unwritten_changes",
            "Number of applied changes that this member's audit log does not have yet";
        pub audit_missing: Counter, "orrery_audit_missing_changes",
            "Number of changes that this member's audit log has recorded as a gap";
        pub audit_dropped: Counter, "orrery_audit_dropped_events",
            "Number of events that this member's audit log has lost";
        pub replacements: Counter, "orrery_members_replaced",
            "Number of members that this leader replaced with a joining member";
        pub panics: Counter, "orrery_background_panics",
            "Number of panics that stopped a backup or migration task";
    }
}
