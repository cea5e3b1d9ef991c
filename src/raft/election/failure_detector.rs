//! Adaptive failure detector: decides when followers start checking with each other whether the
//! leader is lost.
//!
//! A partitioned region does not refuse connections; its messages simply stop. The normal gap
//! between messages depends on the network and on load, so the timeout is derived from recently
//! observed gaps.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use tokio::time::{Instant, sleep_until};

use crate::Raft;
use base::{sync::watch, types::Vote};

/// Minimum timeout, in heartbeat intervals. A lost packet is retransmitted sooner than this.
const HEARTBEATS_MIN: u32 = 4;

/// The timeout is this multiple of the longest observed gap.
const GAP_FACTOR: u32 = 2;

/// An observed gap is remembered for 1 to 2 windows.
const WINDOW: Duration = Duration::from_mins(10);

/// A timer that is late by this fraction of the timeout means that this process was paused. The
/// timeout then starts again, so that pending messages are received first.
const PAUSE_DIVISOR: u32 = 8;

const TIMER_RESOLUTION: Duration = Duration::from_millis(2);

/// Detects an unresponsive leader. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct FailureDetector {
    history: Arc<Mutex<ContactHistory>>,
    /// The leader that has exceeded the timeout, if any.
    suspect: watch::Sender<Option<Vote>>,
}

/// Last contact with recent leaders, and the longest gaps between their messages.
#[derive(Default)]
struct ContactHistory {
    leader: Option<(Vote, Instant)>,
    /// The previous leader, which keeps sending for a while if it was wrongly suspected.
    former: Option<(Vote, Instant)>,
    /// Start of the window that `max_gap` covers.
    since: Option<Instant>,
    max_gap: Duration,
    prev_max_gap: Duration,
}

impl ContactHistory {
    /// Records a message from the leader with `vote`. Gaps of `election` or more are ignored, since
    /// they indicate a failure rather than jitter.
    fn record(&mut self, vote: Vote, now: Instant, election: Duration) {
        let leaders = [&mut self.leader, &mut self.former].into_iter().flatten();
        let Some((_, last)) = leaders.into_iter().find(|(seen, _)| *seen == vote) else {
            if self.leader.is_none_or(|(leader, _)| leader.term < vote.term) {
                self.former = self.leader.replace((vote, now));
            }
            return;
        };
        let gap = now - std::mem::replace(last, now);
        if self.since.is_none_or(|since| now - since >= WINDOW) {
            self.since = Some(now);
            self.prev_max_gap = std::mem::take(&mut self.max_gap);
        }
        if gap < election {
            self.max_gap = self.max_gap.max(gap);
        }
    }

    /// Returns the time without contact after which the leader is suspected.
    fn timeout(&self, heartbeat: Duration) -> Duration {
        fail::fail_point!("leader-suspected-early", |_| heartbeat / 20);
        (heartbeat * HEARTBEATS_MIN).max(self.max_gap.max(self.prev_max_gap) * GAP_FACTOR)
    }
}

impl FailureDetector {
    fn history(&self) -> MutexGuard<'_, ContactHistory> {
        self.history.lock().expect("detector lock poisoned")
    }

    /// Suspects a leader that has been silent for the timeout, counted from `resumed` at the
    /// earliest. Returns the timeout and when it can next expire.
    fn check(&self, heartbeat: Duration, resumed: Instant) -> (Duration, Instant) {
        let history = self.history();
        let now = Instant::now();
        let timeout = history.timeout(heartbeat);
        if let Some((leader, contact)) = history.leader {
            let expiry = contact.max(resumed) + timeout;
            if expiry > now {
                return (timeout, expiry);
            }
            self.suspect.send_if_changed(Some(leader));
        }
        (timeout, now + timeout)
    }

    /// Waits until `leader` is suspected.
    pub(crate) async fn wait_suspected(&self, leader: Vote) {
        // Cannot fail: `self` owns the sender.
        let _ = self.suspect.subscribe().wait_for(|suspect| *suspect == Some(leader)).await;
    }
}

impl Raft {
    /// Records a message from `leader`.
    pub(crate) fn record_contact(&self, leader: Vote) {
        let detector = &self.0.detector;
        let election = self.timing().election;
        let mut history = detector.history();
        history.record(leader, Instant::now(), election);
        if history.leader.is_some_and(|(latest, _)| latest == leader) {
            detector.suspect.send_if_changed(None);
        }
    }

    /// Runs the failure detector until Raft stops.
    pub async fn run_failure_detector(self) {
        let detector = &self.0.detector;
        let mut resumed = Instant::now();
        while !self.is_stopped() {
            let (timeout, expiry) = detector.check(self.timing().heartbeat, resumed);
            // Wake shortly before the expiry too, to notice a pause that ends near it. While the
            // leader is healthy, a tick that other jobs share usually comes first.
            let now = Instant::now();
            let early = expiry - timeout * 2 / PAUSE_DIVISOR;
            let tick = self.ticks().after(now, self.timing().election / 4);
            let deadline = tick.min(if early > now { early } else { expiry });
            sleep_until(deadline).await;
            if deadline.elapsed() > (timeout / PAUSE_DIVISOR).max(TIMER_RESOLUTION) {
                resumed = Instant::now();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEARTBEAT: Duration = Duration::from_millis(100);
    const ELECTION: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn timeout_restarts_after_pause() {
        let (detector, start) = (FailureDetector::default(), Instant::now());
        let leader = Vote { term: 1, node: 1, committed: true };
        detector.history().record(leader, start, ELECTION);
        sleep_until(start + 4 * HEARTBEAT).await;
        assert_eq!(detector.check(HEARTBEAT, start + HEARTBEAT).1, start + 5 * HEARTBEAT);
        assert_eq!(*detector.suspect.borrow(), None);
        detector.check(HEARTBEAT, start);
        assert_eq!(*detector.suspect.borrow(), Some(leader));
    }

    /// `first` and `second` are the message arrival times of two successive leaders, in ms.
    #[track_caller]
    fn check(first: &[u64], second: &[u64], expected_ms: u64) {
        let start = Instant::now();
        let mut history = ContactHistory::default();
        let mut all: Vec<(u64, u64)> = first.iter().map(|at| (*at, 1)).collect();
        all.extend(second.iter().map(|at| (*at, 2)));
        all.sort_unstable();
        for (at, term) in all {
            let vote = Vote { term, node: term, committed: true };
            history.record(vote, start + Duration::from_millis(at), ELECTION);
        }
        assert_eq!(history.timeout(HEARTBEAT), Duration::from_millis(expected_ms));
    }

    #[test]
    fn timeout_is_twice_longest_gap() {
        check(&[0, 100, 200, 300], &[], 400);
        check(&[0, 100, 600], &[], 1000);
        // A gap beyond the election timeout is ignored.
        check(&[0, 100, 1200], &[], 400);
        // So is the gap between two different leaders.
        check(&[0, 100], &[700, 800], 400);
        // The first leader was only slow.
        check(&[0, 100, 900], &[700, 800], 1600);
        // A gap is still remembered after 10 minutes, but not after 20.
        let minutes = |count: u64| 600 + 60_000 * count;
        check(&[0, 600], &[700, minutes(11), minutes(12)], 1200);
        check(&[0, 600], &[700, minutes(11), minutes(22), minutes(23)], 400);
    }
}
