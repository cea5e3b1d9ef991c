//! Raft log retention: keeps the entries needed for a local restart and for lagging members.

use std::{path::PathBuf, time::Duration};

use crate::{
    node::Space,
    raft::Raft,
    settings::Settings,
    storage::{Storage, Unit, free_bytes, off_thread, share_of_disk},
};
use base::log::Meter;

/// Default interval between flush checks.
const TURN: Duration = Duration::from_millis(500);

/// Assumed maximum log growth in bytes per second. On a small disk, checks are frequent enough that
/// the log cannot grow by more than its disk share between two checks.
const GROWTH_MAX: f64 = (512 << 20) as f64;

/// Log bytes that trigger a flush: about 50,000 small puts, which a restart may have to replay.
/// Smaller flushes create files that slow down every lookup and are soon compacted anyway.
const FLUSH_BYTES: u64 = 16 << 20;

/// The default `--snapshot-count`, also used by kubeadm. Only a lower value shortens the log.
const USUAL_ENTRIES: u64 = 10_000;

/// Maximum log size on disk, excluding the newest segments. A returning member can catch up this
/// far from the log; much beyond it, a snapshot is faster.
const LOG_BYTES_MAX: u64 = 1 << 30;

/// On a small disk, a non-witness's log takes at most the disk size divided by this.
const DISK_SHARE: u64 = 8;

/// While a member catches up, the log may grow by the free space divided by this.
const FREE_SHARE: u64 = 2;

/// Schedules store flushes and log purges.
pub(crate) struct Retainer {
    pub(crate) raft: Raft,
    pub(crate) storage: Storage,
    pub(crate) log: Meter,
    /// `None` if the log is not on disk.
    pub(crate) log_dir: Option<PathBuf>,
    pub(crate) settings: Settings,
    pub(crate) bytes_max: u64,
    /// `None` for a witness, which may hold the only copy of an entry.
    pub(crate) space: Option<Space>,
}

impl Retainer {
    /// Flushes once enough entries are applied, then purges unless a member is catching up. Always
    /// purges a log that is too large.
    pub(crate) async fn run(self) {
        let Retainer { raft, storage, settings, .. } = &self;
        // Entries replayed at startup are not durable yet, so they count as unflushed.
        let mut flushed = storage.durable().map_or(0, |id| id.index);
        // openraft purges only as far as its last snapshot.
        let mut purgeable = flushed;
        let mut lagging = Default::default();
        let interval = check_interval(log_bytes_max(self.log_dir.as_ref()));
        while !raft.is_stopped() {
            tokio::time::sleep(interval).await;
            let is_awaited = raft.is_log_awaited(settings.snapshot_catchup_entries, &mut lagging);
            let entries = raft.applied().index().saturating_sub(flushed);
            let due = is_enough(entries, self.log.bytes_after(flushed), settings.snapshot_count);
            let excess = self.log.excess(self.bytes_max(is_awaited)).max(self.excess_if_tight());
            let is_full = excess.is_some_and(|upto| upto > purgeable);
            if due || is_full {
                flushed = raft.applied().index();
                if is_awaited && !is_full {
                    let storage = storage.clone();
                    // Safe to ignore: the next write would fail too, which is fatal.
                    let _ = off_thread(move || storage.flush()).await;
                } else {
                    purgeable = flushed;
                    raft.flush_and_purge().await;
                }
            }
            if let Some(upto) = excess {
                raft.purge(upto).await;
            }
        }
    }

    /// If a disk is nearly full, returns the index to purge up to: everything but the newest
    /// segment, except entries that a connected follower needs.
    fn excess_if_tight(&self) -> Option<u64> {
        let dir = self
            .log_dir
            .as_deref()
            .filter(|_| self.space.as_ref().is_some_and(Space::is_disk_nearly_full));
        let excess = self.log.excess(Unit::of(dir?).times(2))?;
        let followers = self.raft.followers().unwrap_or_default();
        let lag = followers.values().filter(|it| it.connected).map(|it| it.lag).max();
        Some(excess.min(self.raft.applied().index().saturating_sub(lag.unwrap_or(0))))
    }

    /// Returns the current log size limit. A member that receives a snapshot needs the entries
    /// written during the transfer, and then those written while it catches up. If its link is
    /// faster than the write rate, these never exceed the size of the state.
    fn bytes_max(&self, is_awaited: bool) -> u64 {
        if !is_awaited {
            return self.bytes_max;
        }
        let free = self.log_dir.as_deref().and_then(|dir| free_bytes(dir).ok());
        bytes_max(self.bytes_max, self.storage.sizes().on_disk, self.log.bytes(), free)
    }
}

/// Returns the log size limit of a non-witness whose log is in `dir`.
pub(crate) fn log_bytes_max(dir: Option<&PathBuf>) -> u64 {
    dir.map_or(LOG_BYTES_MAX, |dir| share_of_disk(dir, DISK_SHARE, LOG_BYTES_MAX))
}

/// Returns the check interval for a log that may take `share` bytes of its disk.
fn check_interval(share: u64) -> Duration {
    Duration::from_secs_f64(share as f64 / GROWTH_MAX).clamp(TURN / 20, TURN)
}

/// Returns whether the `entries` and `bytes` logged since the last flush warrant another.
fn is_enough(entries: u64, bytes: u64, snapshot_count: u64) -> bool {
    let is_short_log_full = snapshot_count < USUAL_ENTRIES && entries >= snapshot_count;
    (entries > 0 && bytes >= FLUSH_BYTES) || is_short_log_full
}

/// Returns `min` plus the state size, limited by the disk space available to the log.
fn bytes_max(least: u64, state: u64, log: u64, free: Option<u64>) -> u64 {
    let room = free.map_or(u64::MAX, |free| log + free / FREE_SHARE);
    least.saturating_add(state).min(room).max(least)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_decide_unless_a_short_log_is_asked_for() {
        let usual = Settings::default().snapshot_count;
        assert!(!is_enough(3 * usual, FLUSH_BYTES - 1, usual));
        assert!(is_enough(1, FLUSH_BYTES, usual));
        assert!(!is_enough(0, FLUSH_BYTES, usual), "no entry has been applied");
        assert!(is_enough(usual - 1, 1, usual - 1));
    }

    #[test]
    fn the_log_grows_for_others_by_the_state_and_never_fills_the_disk() {
        assert_eq!(bytes_max(10, 25, 0, None), 35);
        assert_eq!(bytes_max(10, 25, 20, Some(100)), 35);
        assert_eq!(bytes_max(10, 25, 20, Some(10)), 25);
        assert_eq!(bytes_max(10, 25, 20, Some(0)), 20);
        assert_eq!(bytes_max(10, 25, 5, Some(0)), 10);
    }
}
