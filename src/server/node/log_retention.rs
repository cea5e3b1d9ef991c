//! How long the log is kept: for a restart of this member, and for members that are behind.

use std::{path::PathBuf, time::Duration};

use crate::{
    node::Space,
    raft::Raft,
    settings::Settings,
    storage::{Storage, Unit, free_bytes, off_thread, share_of_disk},
};
use base::log::Meter;

/// How often to check whether the state should be flushed.
const TURN: Duration = Duration::from_millis(500);

/// Bytes a second at which the log may grow. On a small disk, checks are frequent enough that it
/// can't grow by more than its share between two of them.
const GROWTH_MAX: f64 = (512 << 20) as f64;

/// Bytes of log at which the state is flushed: some 50,000 small puts, which a restart may have to
/// replay. Less is not worth its files, which each search has to look at and which are soon merged.
const FLUSH_BYTES: u64 = 16 << 20;

/// The default of `--snapshot-count`, and kubeadm's value. Only a lower one asks for a short log.
const USUAL_ENTRIES: u64 = 10_000;

/// Bytes that the log may take on disk, the newest segments aside: what a member that was away can
/// still be sent entry by entry. Much more than that, and a snapshot is quicker.
const LOG_BYTES_MAX: u64 = 1 << 30;

/// On a small disk the log of a member with keys takes at most one part in this many.
const DISK_SHARE: u64 = 8;

/// For a member that catches up, the log may take one part in this many of the disk's free space.
const FREE_SHARE: u64 = 2;

/// Has the state flushed and the log purged when it is due.
pub(crate) struct Retainer {
    pub(crate) raft: Raft,
    pub(crate) storage: Storage,
    pub(crate) log: Meter,
    /// Where it is; `None` where it takes no disk.
    pub(crate) log_dir: Option<PathBuf>,
    pub(crate) settings: Settings,
    pub(crate) bytes_max: u64,
    /// `None` for a witness, which may hold the only copy of an entry.
    pub(crate) space: Option<Space>,
}

impl Retainer {
    /// Flushes when enough has been applied, and then purges unless a member is catching up. Purges
    /// in any case when the log is too large.
    pub(crate) async fn run(self) {
        let Retainer { raft, storage, settings, .. } = &self;
        // What was replayed at the start is not durable yet, and would be replayed again.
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
                    // A store that fails here also fails the next write, and that ends the member.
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

    /// On a nearly full disk, the index up to which entries should go: all but the newest segment,
    /// as far as no connected follower needs them.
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

    /// A member that is sent the whole state needs all that is written meanwhile, and then all that
    /// is written while it is sent that. If its link carries more than the writes, this is never
    /// more than the size of the state.
    fn bytes_max(&self, is_awaited: bool) -> u64 {
        if !is_awaited {
            return self.bytes_max;
        }
        let free = self.log_dir.as_deref().and_then(|dir| free_bytes(dir).ok());
        bytes_max(self.bytes_max, self.storage.sizes().on_disk, self.log.bytes(), free)
    }
}

/// Bytes that the log of a member with keys may take on the disk of this directory.
pub(crate) fn log_bytes_max(dir: Option<&PathBuf>) -> u64 {
    dir.map_or(LOG_BYTES_MAX, |dir| share_of_disk(dir, DISK_SHARE, LOG_BYTES_MAX))
}

/// Time between two checks of a log that may take `share` bytes of its disk.
fn check_interval(share: u64) -> Duration {
    Duration::from_secs_f64(share as f64 / GROWTH_MAX).clamp(TURN / 20, TURN)
}

/// Whether so many entries since the last flush, with so many bytes, call for the next one.
fn is_enough(entries: u64, bytes: u64, snapshot_count: u64) -> bool {
    let is_short_log_full = snapshot_count < USUAL_ENTRIES && entries >= snapshot_count;
    (entries > 0 && bytes >= FLUSH_BYTES) || is_short_log_full
}

/// `least` and the size of the state, as far as the disk has room for it next to the present log.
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
        assert!(!is_enough(0, FLUSH_BYTES, usual), "none of them has been applied");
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
