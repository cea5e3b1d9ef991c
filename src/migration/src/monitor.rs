//! Monitoring of a source cluster: its health, its load, and clients that bypass the migration.

pub(crate) mod activity;
pub(crate) mod direct_renewals;
pub(crate) mod direct_writes;
pub(crate) mod late_writes;
pub(crate) mod preflight;
pub(crate) mod probe;
pub(crate) mod report;
