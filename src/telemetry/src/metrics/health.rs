//! Metrics of the member's health state.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::{counter::Counter, gauge::Gauge};

use crate::{Family, metrics};

metrics! {
    pub struct Health {
        pub condition: Family<Gauge, 1, &'static str> = Family::new(["condition"]),
            "orrery_member_health", "1 for this member's health condition, and 0 for the others";
        pub log_stall: Gauge<f64, AtomicU64>, "orrery_log_stall_seconds",
            "Time for which a pending write of the Raft log has made no progress";
        pub apply_stall: Gauge<f64, AtomicU64>, "orrery_apply_stall_seconds",
            "Time for which committed entries have waited without any being applied";
        pub redirects: Counter, "orrery_client_redirects",
            "Calls and streams that this member ended so that clients use another member";
        pub transfers: Counter, "orrery_health_leader_transfers",
            "Leadership transfers that this member started because of its health or its links";
    }
}
