//! Log purging, and retention of entries that followers still need.

use std::{collections::BTreeMap, sync::Arc};

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::Instant;

use super::{Follower, Raft, matched, snapshot::outgoing::RESUME_WINDOW};
use orrery_types::{LogId, MemberId};

/// State of the lagging followers as of the last poll.
#[derive(Default)]
pub struct LagTracker(BTreeMap<MemberId, Lag>);

struct Lag {
    entries: u64,
    /// The leader's last index at that poll.
    last_index: u64,
    /// The last time the lag was seen to decrease, meaning that the follower was catching up.
    progress_at: Option<Instant>,
}

impl LagTracker {
    /// Updates the lags and returns whether any follower needs the log: it is connected, or was
    /// catching up when its link recently failed. A follower that fell behind while disconnected
    /// gets a snapshot instead.
    fn need_log(&mut self, followers: &BTreeMap<MemberId, Follower>, last_index: u64) -> bool {
        let update = |(id, follower): (&MemberId, &Follower)| {
            // A follower that has all entries of the last poll has caught up in between.
            let matched = last_index.saturating_sub(follower.lag);
            let prev = self.0.get(id).filter(|prev| matched < prev.last_index);
            let progressed = prev.is_some_and(|prev| follower.lag < prev.entries);
            let progress_at = if progressed {
                Some(Instant::now())
            } else {
                prev.and_then(|prev| prev.progress_at)
            };
            (*id, Lag { entries: follower.lag, last_index, progress_at })
        };
        self.0 = followers.iter().map(update).collect();
        let was_catching_up = |lag: &Lag| {
            lag.progress_at.is_some_and(|progress_at| progress_at.elapsed() < RESUME_WINDOW)
        };
        followers.values().any(|follower| follower.connected)
            || self.0.values().any(was_catching_up)
    }
}

/// Decides how much of the log is kept, and purges the rest.
#[derive(Clone, Copy)]
pub struct Retention<'a> {
    raft: &'a Raft,
}

impl Raft {
    /// Returns the handle to the purging of the log.
    pub fn retention(&self) -> Retention<'_> {
        Retention { raft: self }
    }
}

impl Retention<'_> {
    /// Prevents entries after `entry` from being purged, unless a snapshot replaces the log.
    pub fn retain_log_after(self, entry: Option<LogId>) {
        self.raft.0.retention.store(entry.map(Arc::new));
    }

    /// Returns whether a snapshot is being sent. Its receiver will need the entries that follow.
    pub fn is_sending_snapshot(self) -> bool {
        self.raft.0.snapshots.is_sending()
    }

    /// Returns whether a follower that lags by more than `entries` still needs the log. This covers
    /// connected followers, followers whose link or snapshot was recently interrupted, and every
    /// witness, since a witness can only relay entries that it received through the log. `lagging`
    /// carries state between calls.
    ///
    /// Other disconnected followers get a snapshot when they return.
    pub fn is_log_needed(self, entries: u64, lagging: &mut LagTracker) -> bool {
        let last_index = self.raft.with_metrics(|metrics| metrics.last_log_index.unwrap_or(0));
        let mut behind = self.raft.followers().unwrap_or_default();
        behind.retain(|_, follower| follower.lag > entries);
        lagging.need_log(&behind, last_index)
            || behind.keys().any(|id| self.raft.membership().is_witness(*id))
            || self.is_sending_snapshot()
            || self.raft.0.snapshots.has_interrupted()
    }

    /// Purges the log up to `upto`, but not beyond the last flush, regardless of lagging followers.
    pub async fn purge(self, upto: u64) {
        // Fails only if Raft has stopped, which is reported elsewhere.
        let _ = self.raft.acquire().await.trigger().purge_log(upto).await;
    }

    /// Flushes the state and purges the log up to the applied index, minus the catch-up entries.
    pub async fn flush_and_purge(self) {
        // Fails only if Raft has stopped, which is reported elsewhere.
        let _ = self.raft.acquire().await.trigger().snapshot().await;
    }

    /// Returns the index of the last purged entry.
    pub fn purged(self) -> Option<u64> {
        let metrics = self.raft.0.supervisor.current().raft.data_metrics();
        metrics.borrow_watched().purged.as_ref().map(super::openraft_index)
    }

    /// Returns the highest committed index that all of `ids` have replicated, or `None` if this
    /// member is not the leader.
    pub fn replicated_index(self, ids: impl IntoIterator<Item = MemberId>) -> Option<u64> {
        let matched = self.raft.with_metrics(matched)?;
        let others = ids.into_iter().filter(|id| *id != self.raft.0.id);
        let indexes = others.map(|id| matched.get(&id).copied().flatten().unwrap_or(0));
        Some(indexes.fold(self.raft.committed_index(), u64::min))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// Returns whether a single follower with this lag needs the log, which ends at `last_index`.
    fn poll_at(lagging: &mut LagTracker, last_index: u64, connected: bool, lag: u64) -> bool {
        lagging.need_log(&BTreeMap::from([(MemberId(2), Follower { connected, lag })]), last_index)
    }

    fn poll(lagging: &mut LagTracker, connected: bool, lag: u64) -> bool {
        poll_at(lagging, 100_000, connected, lag)
    }

    /// Its lag has decreased, but all that it lacks was written after it stopped.
    #[tokio::test(start_paused = true)]
    async fn does_not_retain_log_for_follower_that_caught_up_and_stopped_between_polls() {
        for (matched, is_needed) in [(8000, false), (7999, true)] {
            let mut lagging = LagTracker::default();
            assert!(poll_at(&mut lagging, 8000, true, 8000));
            assert_eq!(poll_at(&mut lagging, 14_000, false, 14_000 - matched), is_needed);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn retains_log_if_link_fails_during_catch_up() {
        let mut lagging = LagTracker::default();
        assert!(poll(&mut lagging, true, 9000));
        assert!(poll(&mut lagging, true, 8000));
        assert!(poll(&mut lagging, false, 8500));
        sleep(RESUME_WINDOW / 2).await;
        assert!(poll(&mut lagging, false, 20_000));
        sleep(RESUME_WINDOW).await;
        assert!(!poll(&mut lagging, false, 40_000), "resume window expired");
    }

    #[tokio::test(start_paused = true)]
    async fn does_not_retain_log_for_offline_follower() {
        let mut lagging = LagTracker::default();
        // The connection to a dead host takes a while to time out.
        assert!(poll(&mut lagging, true, 6000));
        assert!(poll(&mut lagging, true, 7000));
        assert!(!poll(&mut lagging, false, 8000));
        // Catching up fully clears the follower's state.
        assert!(poll(&mut lagging, true, 7000));
        assert!(!lagging.need_log(&BTreeMap::new(), 100_000));
        assert!(!poll(&mut lagging, false, 6000));
    }
}
