//! What the leader has observed in each phase of a migration. None of it is replicated, and it
//! lasts for one migration epoch.

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

use crate::{monitor::direct_renewals::RenewalTracker, sync::limits::ObservedLimits};
use orrery_tables::auth;

/// The state of all phases. They overlap: a follower copies again if the source has compacted.
#[derive(Clone, Default)]
pub(crate) struct Progress {
    /// Empty while the clusters are in sync.
    pub(crate) error: String,
    /// The source's revision at recent polls, oldest first.
    pub(crate) polls: VecDeque<(Instant, i64)>,
    /// The last revision verified as equal, and when, in Unix seconds.
    pub(crate) compared: (i64, i64),
    pub(crate) copy: CopyState,
    pub(crate) follow: FollowState,
    pub(crate) reverse: ReverseSyncState,
    pub(crate) late: LateChanges,
    pub(crate) rebuild: RebuildState,
}

/// The copy of the source's snapshot.
#[derive(Clone, Default)]
pub(crate) struct CopyState {
    pub(crate) received_bytes: u64,
    pub(crate) copied_bytes: u64,
    /// Snapshots copied since the standby was last caught up.
    pub(crate) attempts: u32,
}

/// What a standby has learned about the source's clients, for the checks before a cutover.
#[derive(Clone, Default)]
pub(crate) struct FollowState {
    pub(crate) renewals: RenewalTracker,
    pub(crate) limits: ObservedLimits,
}

/// The replication of local writes to the source after the cutover.
#[derive(Clone, Default)]
pub(crate) struct ReverseSyncState {
    /// The last local revision synced to the source; `None` while uncertain.
    pub(crate) synced: Option<i64>,
    /// The last revision confirmed on the source, which need not be compared again.
    pub(crate) confirmed: i64,
    /// Like `confirmed`, but retained after the source diverges.
    pub(crate) common: i64,
    /// The compact revision and auth state last pushed to the source.
    pub(crate) pushed_compact: i64,
    pub(crate) pushed_users: Option<auth::table::State>,
}

/// Changes made directly on the source since the cutover, as message fragments; see
/// `monitor/late_writes.rs`.
#[derive(Clone, Default)]
pub(crate) struct LateChanges {
    pub(crate) writes: Option<String>,
    pub(crate) users: Option<String>,
    /// Whether the source has been checked for such changes.
    pub(crate) is_checked: bool,
}

/// The operator's binary that rebuilds a diverged source.
#[derive(Clone, Default)]
pub(crate) struct RebuildState {
    pub(crate) is_running: bool,
    /// The error of its last run.
    pub(crate) error: Option<String>,
}

impl Progress {
    /// Returns the source's revision at the latest poll that is at least `age` old.
    pub(crate) fn revision_ago(&self, age: Duration) -> Option<i64> {
        self.polls.iter().rfind(|(at, _)| at.elapsed() >= age).map(|(_, revision)| *revision)
    }
}
