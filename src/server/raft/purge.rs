//! Log purging, and retention of entries that followers still need.

use std::{collections::BTreeMap, sync::Arc};

use tokio::time::Instant;

use super::{Follower, Raft, snapshot::outgoing::KEPT_FOR};
use base::{
    log::Meter,
    types::{LogId, MemberId},
};

/// State of the lagging followers as of the last poll.
#[derive(Default)]
pub(crate) struct Lagging(BTreeMap<MemberId, Lag>);

struct Lag {
    entries: u64,
    /// The last time the lag was seen to decrease, meaning that the follower was catching up.
    shrank: Option<Instant>,
}

impl Lagging {
    /// Updates the lags and returns whether any follower needs the log: it is connected, or was
    /// catching up when its link recently failed. A follower that fell behind while disconnected
    /// gets a snapshot instead.
    fn need_log(&mut self, followers: &BTreeMap<MemberId, Follower>) -> bool {
        let look = |(id, follower): (&MemberId, &Follower)| {
            let before = self.0.get(id);
            let has_shrunk = before.is_some_and(|before| follower.lag < before.entries);
            let shrank = match has_shrunk {
                true => Some(Instant::now()),
                false => before.and_then(|before| before.shrank),
            };
            (*id, Lag { entries: follower.lag, shrank })
        };
        self.0 = followers.iter().map(look).collect();
        let was_catching_up =
            |lag: &Lag| lag.shrank.is_some_and(|shrank| shrank.elapsed() < KEPT_FOR);
        followers.values().any(|follower| follower.connected)
            || self.0.values().any(was_catching_up)
    }
}

impl Raft {
    /// Returns a read handle to the log.
    pub(crate) fn log(&self) -> Meter {
        self.0.log.clone()
    }

    /// Prevents entries after `entry` from being purged, unless a snapshot replaces the log.
    pub(crate) fn keep_log_after(&self, entry: Option<LogId>) {
        self.0.kept.store(entry.map(Arc::new));
    }

    /// Returns whether a snapshot is being sent. Its receiver will need the entries that follow.
    pub(crate) fn is_sending_snapshot(&self) -> bool {
        self.0.pictures.are_being_sent()
    }

    /// Returns whether a follower that lags by more than `entries` still needs the log. This covers
    /// connected followers, followers whose link or snapshot was recently interrupted, and every
    /// witness, since a witness can only relay entries that it received through the log. `lagging`
    /// carries state between calls.
    ///
    /// Other disconnected followers get a snapshot when they return.
    pub(crate) fn is_log_awaited(&self, entries: u64, lagging: &mut Lagging) -> bool {
        let mut behind = self.followers().unwrap_or_default();
        behind.retain(|_, follower| follower.lag > entries);
        lagging.need_log(&behind)
            || behind.keys().any(|id| self.is_witness(*id))
            || self.is_sending_snapshot()
            || self.0.pictures.are_waited_for()
    }

    /// Purges the log up to `upto`, but not beyond the last flush, regardless of lagging followers.
    pub(crate) async fn purge(&self, upto: u64) {
        // Fails only if Raft has stopped, which is reported elsewhere.
        let _ = self.open().await.trigger().purge_log(upto).await;
    }

    /// Flushes the state and purges the log up to the applied index, minus the catch-up entries.
    pub(crate) async fn flush_and_purge(&self) {
        // Fails only if Raft has stopped, which is reported elsewhere.
        let _ = self.open().await.trigger().snapshot().await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// Returns whether a single follower with this lag needs the log.
    fn look(lagging: &mut Lagging, connected: bool, lag: u64) -> bool {
        lagging.need_log(&BTreeMap::from([(MemberId(2), Follower { connected, lag })]))
    }

    #[tokio::test(start_paused = true)]
    async fn the_log_waits_a_while_for_a_follower_whose_link_failed_as_it_caught_up() {
        let mut lagging = Lagging::default();
        assert!(look(&mut lagging, true, 9000));
        assert!(look(&mut lagging, true, 8000));
        assert!(look(&mut lagging, false, 8500));
        sleep(KEPT_FOR / 2).await;
        assert!(look(&mut lagging, false, 20_000));
        sleep(KEPT_FOR).await;
        assert!(!look(&mut lagging, false, 40_000), "resume window expired");
    }

    #[tokio::test(start_paused = true)]
    async fn the_log_does_not_wait_for_a_follower_that_fell_behind_while_it_was_away() {
        let mut lagging = Lagging::default();
        // The connection to a dead host takes a while to time out.
        assert!(look(&mut lagging, true, 6000));
        assert!(look(&mut lagging, true, 7000));
        assert!(!look(&mut lagging, false, 8000));
        // Catching up fully clears the follower's state.
        assert!(look(&mut lagging, true, 7000));
        assert!(!lagging.need_log(&BTreeMap::new()));
        assert!(!look(&mut lagging, false, 6000));
    }
}
