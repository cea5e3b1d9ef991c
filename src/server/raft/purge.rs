//! Which entries of the log may go, and which members still need them.

use std::{collections::BTreeMap, sync::Arc};

use tokio::time::Instant;

use super::{Follower, Raft, snapshot::outgoing::KEPT_FOR};
use base::{
    log::Meter,
    types::{LogId, MemberId},
};

/// Followers that lack much of the log, as they were when they were last looked at.
#[derive(Default)]
pub(crate) struct Lagging(BTreeMap<MemberId, Lag>);

struct Lag {
    entries: u64,
    /// When it was last found to have become less: the follower was catching up.
    shrank: Option<Instant>,
}

impl Lagging {
    /// Looks at them again. Whether one of them needs the log: one that is connected, or one that
    /// was catching up until its link failed a moment ago. One that fell behind while it was away
    /// gets a snapshot.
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
    /// For reading the log.
    pub(crate) fn log(&self) -> Meter {
        self.0.log.clone()
    }

    /// No entry after this one is purged from now on, unless a snapshot replaces the log.
    pub(crate) fn keep_log_after(&self, entry: Option<LogId>) {
        self.0.kept.store(entry.map(Arc::new));
    }

    /// Whether a member is being sent a snapshot. It will need the log that follows.
    pub(crate) fn is_sending_snapshot(&self) -> bool {
        self.0.pictures.are_being_sent()
    }

    /// Whether a follower is catching up, and needs more of the log than the newest `entries`: one
    /// that is connected, one whose link or snapshot was interrupted a moment ago, or a witness in
    /// any case, which can't send on what it is not sent entry by entry. `lagging` is kept from one
    /// call to the next.
    ///
    /// A follower that is away gets a snapshot when it comes back.
    pub(crate) fn is_log_awaited(&self, entries: u64, lagging: &mut Lagging) -> bool {
        let mut behind = self.followers().unwrap_or_default();
        behind.retain(|_, follower| follower.lag > entries);
        lagging.need_log(&behind)
            || behind.keys().any(|id| self.is_witness(*id))
            || self.is_sending_snapshot()
            || self.0.pictures.are_waited_for()
    }

    /// Lets the log be purged up to this entry, as far as the last flush has come, whether or not
    /// members that lag need it.
    pub(crate) async fn purge(&self, upto: u64) {
        // A failure is Raft's end, which is announced elsewhere.
        let _ = self.open().await.trigger().purge_log(upto).await;
    }

    /// Lets the log be purged up to what is applied now, less what stays for members that lag.
    pub(crate) async fn flush_and_purge(&self) {
        // A failure is Raft's end, which is announced elsewhere.
        let _ = self.open().await.trigger().snapshot().await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// Whether a follower that lacks so many entries needs the log.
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
        assert!(!look(&mut lagging, false, 40_000), "it is gone");
    }

    #[tokio::test(start_paused = true)]
    async fn the_log_does_not_wait_for_a_follower_that_fell_behind_while_it_was_away() {
        let mut lagging = Lagging::default();
        // The connection to a host that died is closed only after a while.
        assert!(look(&mut lagging, true, 6000));
        assert!(look(&mut lagging, true, 7000));
        assert!(!look(&mut lagging, false, 8000));
        // Once it has caught up, it is a follower like any other.
        assert!(look(&mut lagging, true, 7000));
        assert!(!lagging.need_log(&BTreeMap::new()));
        assert!(!look(&mut lagging, false, 6000));
    }
}
