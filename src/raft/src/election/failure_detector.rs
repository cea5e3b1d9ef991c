//! Adaptive failure detector: decides when followers start checking with each other whether the
//! leader is lost.
//!
//! A partitioned region does not refuse connections; its messages simply stop. The normal gap
//! between messages depends on the network and on load, so the timeout is derived from recently
//! observed gaps. Those between heartbeats also grow with distance, so the gaps of a leader that
//! sends liveness messages are kept apart.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use tokio::time::{Instant, sleep_until};

use crate::Elections;
use orrery_concurrency::watch;
use orrery_types::{Timing, Vote};

/// Minimum timeout, in heartbeat intervals. A lost packet is retransmitted sooner than this.
const HEARTBEATS_MIN: u32 = 4;

/// Minimum timeout for a leader that sends liveness messages. Later messages make TCP retransmit a
/// lost one after about a round trip.
const LIVENESS_TIMEOUT_MIN: Duration = Duration::from_millis(300);

/// The timeout is this multiple of the longest observed gap.
const GAP_FACTOR: u32 = 2;

/// An observed gap is remembered for 1 to 2 windows.
const WINDOW: Duration = Duration::from_mins(10);

/// The window for liveness messages, which give enough samples sooner.
const LIVENESS_WINDOW: Duration = Duration::from_secs(30);

/// A longer gap between liveness messages is a failure rather than jitter.
const LIVENESS_GAP_MAX: Duration = Duration::from_secs(1);

/// A timer that is late by this fraction of the timeout means that this process was paused. The
/// timeout then starts again, so that pending messages are received first.
const PAUSE_DIVISOR: u32 = 8;

const TIMER_RESOLUTION: Duration = Duration::from_millis(2);

/// What the shortest timeout of the failure detector depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DetectionFloor {
    /// The heartbeat interval, because the operator has chosen it.
    Heartbeats,
    /// The interval of liveness messages, if the leader sends them.
    Liveness,
}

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
    /// The latest leader that sends liveness messages.
    sends_liveness: Option<Vote>,
    gaps: LongestGap,
    liveness_gaps: LongestGap,
}

#[derive(Default)]
struct LongestGap {
    /// Start of the window that `current` covers.
    since: Option<Instant>,
    current: Duration,
    previous: Duration,
}

impl LongestGap {
    /// Records `gap` if it is below `limit`.
    fn record(&mut self, gap: Duration, limit: Duration, now: Instant, window: Duration) {
        if self.since.is_none_or(|since| now - since >= window) {
            self.since = Some(now);
            self.previous = std::mem::take(&mut self.current);
        }
        if gap < limit {
            self.current = self.current.max(gap);
        }
    }

    fn timeout(&self, floor: Duration) -> Duration {
        floor.max(self.current.max(self.previous) * GAP_FACTOR)
    }
}

impl ContactHistory {
    /// Records a message from the leader with `vote`. Gaps of an election timeout are ignored,
    /// since they indicate a failure rather than jitter.
    fn record(&mut self, vote: Vote, now: Instant, timing: Timing) {
        let leaders = [&mut self.leader, &mut self.former].into_iter().flatten();
        let Some((_, last)) = leaders.into_iter().find(|(seen, _)| *seen == vote) else {
            // In openraft, a leader can be succeeded within its term by a member with a higher ID.
            let precedes = |leader: Vote| (leader.term, leader.node) < (vote.term, vote.node);
            if self.leader.is_none_or(|(leader, _)| precedes(leader)) {
                self.former = self.leader.replace((vote, now));
            }
            return;
        };
        let gap = now - std::mem::replace(last, now);
        self.gaps.record(gap, timing.election, now, WINDOW);
        if self.sends_liveness == Some(vote) {
            self.liveness_gaps.record(gap, LIVENESS_GAP_MAX, now, LIVENESS_WINDOW);
        }
    }

    /// Returns the time without contact after which the leader is suspected.
    fn timeout(&self, heartbeat: Duration, floor: DetectionFloor) -> Duration {
        fail::fail_point!("leader-suspected-early", |_| heartbeat / 20);
        let has_liveness = self.leader.is_some_and(|(vote, _)| self.sends_liveness == Some(vote));
        if has_liveness && floor == DetectionFloor::Liveness {
            self.liveness_gaps.timeout(LIVENESS_TIMEOUT_MIN)
        } else {
            self.gaps.timeout(heartbeat * HEARTBEATS_MIN)
        }
    }
}

impl FailureDetector {
    fn history(&self) -> MutexGuard<'_, ContactHistory> {
        self.history.lock().expect("detector lock poisoned")
    }

    /// Suspects a leader that has been silent for the timeout, counted from `resumed` at the
    /// earliest. Returns the timeout and when it can next expire.
    fn check(
        &self,
        heartbeat: Duration,
        floor: DetectionFloor,
        resumed: Instant,
    ) -> (Duration, Instant) {
        let history = self.history();
        let now = Instant::now();
        let timeout = history.timeout(heartbeat, floor);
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

impl Elections<'_> {
    /// Records a message from `leader`.
    pub(crate) fn record_contact(self, leader: Vote) {
        let detector = &self.state.detector;
        let timing = self.raft.timing();
        let mut history = detector.history();
        history.record(leader, Instant::now(), timing);
        if history.leader.is_some_and(|(latest, _)| latest == leader) {
            detector.suspect.send_if_changed(None);
        }
    }

    /// Records a liveness message from `leader`.
    pub(crate) fn record_liveness(self, leader: Vote) {
        self.record_contact(leader);
        let mut history = self.state.detector.history();
        if history.leader.is_some_and(|(latest, _)| latest == leader) {
            history.sends_liveness = Some(leader);
        }
    }

    /// Runs the failure detector until Raft stops.
    pub async fn run_failure_detector(self, floor: DetectionFloor) {
        let detector = &self.state.detector;
        let mut resumed = Instant::now();
        while !self.raft.is_stopped() {
            let (timeout, expiry) = detector.check(self.raft.timing().heartbeat, floor, resumed);
            // Wake shortly before the expiry too, to notice a pause that ends near it. While the
            // leader is healthy, a tick that other jobs share usually comes first.
            let now = Instant::now();
            let early = expiry - timeout * 2 / PAUSE_DIVISOR;
            let tick = self.raft.ticks().after(now, self.raft.timing().election / 4);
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
    const TIMING: Timing = Timing { heartbeat: HEARTBEAT, election: Duration::from_secs(1) };
    const FLOOR: DetectionFloor = DetectionFloor::Liveness;

    #[tokio::test(start_paused = true)]
    async fn timeout_restarts_after_pause() {
        let (detector, start) = (FailureDetector::default(), Instant::now());
        let leader = Vote { term: 1, node: 1, committed: true };
        detector.history().record(leader, start, TIMING);
        sleep_until(start + 4 * HEARTBEAT).await;
        assert_eq!(detector.check(HEARTBEAT, FLOOR, start + HEARTBEAT).1, start + 5 * HEARTBEAT);
        assert_eq!(*detector.suspect.borrow(), None);
        detector.check(HEARTBEAT, FLOOR, start);
        assert_eq!(*detector.suspect.borrow(), Some(leader));
    }

    #[tokio::test(start_paused = true)]
    async fn suspects_the_second_leader_of_a_term() {
        let (detector, start) = (FailureDetector::default(), Instant::now());
        let leader = |node| Vote { term: 1, node, committed: true };
        // The last is a delayed message of a leader that was superseded.
        for node in [2, 3, 1] {
            detector.history().record(leader(node), start, TIMING);
        }
        sleep_until(start + 4 * HEARTBEAT).await;
        detector.check(HEARTBEAT, FLOOR, start);
        assert_eq!(*detector.suspect.borrow(), Some(leader(3)));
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
            history.record(vote, start + Duration::from_millis(at), TIMING);
        }
        assert_eq!(history.timeout(HEARTBEAT, FLOOR), Duration::from_millis(expected_ms));
    }

    #[test]
    fn liveness_makes_the_timeout_independent_of_the_heartbeat() {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let timing = Timing { heartbeat: ms(250), election: ms(2500) };
        let leader = Vote { term: 1, node: 1, committed: true };
        let mut history = ContactHistory::default();
        let timeout_after = |history: &mut ContactHistory, arrivals: &[u64]| {
            arrivals.iter().for_each(|at| history.record(leader, start + ms(*at), timing));
            history.timeout(timing.heartbeat, FLOOR)
        };
        assert_eq!(timeout_after(&mut history, &[0, 520]), ms(1040));
        history.sends_liveness = Some(leader);
        assert_eq!(timeout_after(&mut history, &[550, 600]), ms(300));
        assert_eq!(timeout_after(&mut history, &[820]), ms(440));
        assert_eq!(history.timeout(timing.heartbeat, DetectionFloor::Heartbeats), ms(1040));
        assert_eq!(timeout_after(&mut history, &[2000]), ms(440));
        assert_eq!(timeout_after(&mut history, &[31_000, 62_000]), ms(300));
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
