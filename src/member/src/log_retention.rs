//! Raft log retention: keeps the entries needed for a local restart and for lagging members.

use std::{path::PathBuf, time::Duration};

use orrery_raft::Raft;
use orrery_raft_log::LogReader;
use orrery_requests::Quota;
use orrery_settings::Settings;
use orrery_storage::{SizeUnit, Storage, free_bytes, off_thread, share_of_disk};

/// Default interval between flush checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Assumed maximum log growth in bytes per second. On a small disk, checks are frequent enough that
/// the log cannot grow by more than its disk share between two checks.
const GROWTH_MAX: f64 = (512 << 20) as f64;

/// Log bytes that trigger a flush: about 50,000 small puts, which a restart may have to replay.
/// Smaller flushes create files that slow down every lookup and are soon compacted anyway.
const FLUSH_BYTES: u64 = 16 << 20;

/// The default `--snapshot-count`, also used by kubeadm. Only a lower value shortens the log.
const DEFAULT_ENTRIES: u64 = 10_000;

/// Maximum log size on disk, excluding the newest segments. A returning member can catch up this
/// far from the log; much beyond it, a snapshot is faster.
const LOG_BYTES_MAX: u64 = 1 << 30;

/// On a small disk, a non-witness's log takes at most the disk size divided by this.
const DISK_DIVISOR: u64 = 8;

/// While a member catches up, the log may grow by the free space divided by this.
const FREE_DIVISOR: u64 = 2;

/// Schedules store flushes and log purges.
pub(crate) struct LogRetention {
    pub(crate) raft: Raft,
    pub(crate) storage: Storage,
    pub(crate) log: LogReader,
    /// `None` if the log is not on disk.
    pub(crate) log_dir: Option<PathBuf>,
    pub(crate) settings: Settings,
    pub(crate) bytes_max: u64,
    /// `None` for a witness, which may hold the only copy of an entry.
    pub(crate) quota: Option<Quota>,
}

impl LogRetention {
    /// Flushes once enough entries are applied, then purges unless a member is catching up. Always
    /// purges a log that is too large.
    pub(crate) async fn run(self) {
        let LogRetention { raft, storage, settings, .. } = &self;
        // Entries replayed at startup are not durable yet, so they count as unflushed.
        let mut flushed = storage.durable().map_or(0, |id| id.index);
        // openraft purges only as far as its last snapshot.
        let mut purgeable = flushed;
        let mut lagging = Default::default();
        let interval = check_interval(log_bytes_max(self.log_dir.as_ref()));
        while !raft.is_stopped() {
            raft.ticks().sleep(interval).await;
            let is_needed =
                raft.retention().is_log_needed(settings.snapshot_catchup_entries, &mut lagging);
            let entries = raft.applied().index().saturating_sub(flushed);
            let due = should_flush(entries, self.log.bytes_after(flushed), settings.snapshot_count);
            let excess =
                self.log.purge_target(self.bytes_max(is_needed)).max(self.low_disk_excess());
            let is_full = excess.is_some_and(|upto| upto > purgeable);
            if due || is_full {
                flushed = raft.applied().index();
                if is_needed && !is_full {
                    let storage = storage.clone();
                    // Safe to ignore: the next write would fail too, which is fatal.
                    let _ = off_thread(move || storage.flush()).await;
                } else {
                    purgeable = flushed;
                    raft.retention().flush_and_purge().await;
                }
            }
            if let Some(upto) = excess {
                raft.retention().purge(upto).await;
            }
        }
    }

    /// If a disk is nearly full, returns the index to purge up to: everything but the newest
    /// segment, except entries that a connected follower needs.
    fn low_disk_excess(&self) -> Option<u64> {
        let is_low = || self.quota.as_ref().is_some_and(Quota::is_disk_nearly_full);
        let dir = self.log_dir.as_deref().filter(|_| is_low())?;
        let excess = self.log.purge_target(SizeUnit::for_dir(dir).times(2))?;
        let followers = self.raft.followers().unwrap_or_default();
        let lag = followers.values().filter(|f| f.connected).map(|f| f.lag).max();
        Some(excess.min(self.raft.applied().index().saturating_sub(lag.unwrap_or(0))))
    }

    /// Returns the current log size limit. A member that receives a snapshot needs the entries
    /// written during the transfer, and then those written while it catches up. If its link is
    /// faster than the write rate, these never exceed the size of the state.
    fn bytes_max(&self, is_needed: bool) -> u64 {
        if !is_needed {
            return self.bytes_max;
        }
        let free = self.log_dir.as_deref().and_then(|dir| free_bytes(dir).ok());
        bytes_max(self.bytes_max, self.storage.sizes().on_disk, self.log.bytes(), free)
    }
}

/// Returns the log size limit of a non-witness whose log is in `dir`.
pub(crate) fn log_bytes_max(dir: Option<&PathBuf>) -> u64 {
    dir.map_or(LOG_BYTES_MAX, |dir| share_of_disk(dir, DISK_DIVISOR, LOG_BYTES_MAX))
}

/// Returns the check interval for a log that may take `share` bytes of its disk.
fn check_interval(share: u64) -> Duration {
    Duration::from_secs_f64(share as f64 / GROWTH_MAX).clamp(CHECK_INTERVAL / 20, CHECK_INTERVAL)
}

/// Returns whether the `entries` and `bytes` logged since the last flush warrant another.
fn should_flush(entries: u64, bytes: u64, snapshot_count: u64) -> bool {
    let is_short_log_full = snapshot_count < DEFAULT_ENTRIES && entries >= snapshot_count;
    (entries > 0 && bytes >= FLUSH_BYTES) || is_short_log_full
}

/// Returns `min` plus the state size, limited by the disk space available to the log.
fn bytes_max(min: u64, state: u64, log: u64, free: Option<u64>) -> u64 {
    let available = free.map_or(u64::MAX, |free| log + free / FREE_DIVISOR);
    min.saturating_add(state).min(available).max(min)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flushes_by_bytes_unless_snapshot_count_is_low() {
        let count = Settings::default().snapshot_count;
        assert!(!should_flush(3 * count, FLUSH_BYTES - 1, count));
        assert!(should_flush(1, FLUSH_BYTES, count));
        assert!(!should_flush(0, FLUSH_BYTES, count), "no entry has been applied");
        assert!(should_flush(count - 1, 1, count - 1));
    }

    #[test]
    fn catch_up_limit_is_bounded_by_state_and_free_space() {
        assert_eq!(bytes_max(10, 25, 0, None), 35);
        assert_eq!(bytes_max(10, 25, 20, Some(100)), 35);
        assert_eq!(bytes_max(10, 25, 20, Some(10)), 25);
        assert_eq!(bytes_max(10, 25, 20, Some(0)), 20);
        assert_eq!(bytes_max(10, 25, 5, Some(0)), 10);
    }
}
