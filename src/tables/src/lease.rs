//! Leases: the replicated lease table and the leader's expiry timers.

mod expiry;
pub mod table;

use std::time::Duration;

use orrery_types::LeaseId;

pub use expiry::{Cadence, ExpiryQueue, Renewal};

/// A row of the lease table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    pub id: LeaseId,
    /// Granted TTL in seconds.
    pub ttl_secs: i64,
    /// Remaining TTL at the last checkpoint, in seconds; `None` means the full TTL.
    pub remaining_secs: Option<i64>,
}

/// An applied change to the lease table, used to update the leader's timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    Granted(Lease),
    Revoked(LeaseId),
    /// A checkpoint was applied; carries the updated row.
    Checkpointed(Lease),
}

/// Maximum TTL, as in etcd.
pub const TTL_MAX: Duration = Duration::from_secs(9_000_000_000);
