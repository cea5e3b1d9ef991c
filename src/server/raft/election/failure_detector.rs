//! How long a leader may be silent before its followers ask each other whether it is lost.
//!
//! A region that is cut off refuses no connection; all that shows is that nothing comes from it any
//! more. How long that may last depends on the network and on how busy the machines are, so it
//! follows from the silences that did end.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use tokio::time::{Instant, sleep};

use crate::raft::Raft;
use base::{sync::watch, types::Vote};

/// Heartbeats that may stay away in any case: a packet that was lost is sent again sooner.
const HEARTBEATS_MIN: u32 = 4;

/// A silence is suspicious if it lasts this many times as long as the longest one that has ended.
const TIMES_LONGEST: u32 = 2;

/// Silences are remembered for one to two of these.
const MEMORY: Duration = Duration::from_mins(10);

/// A silence is counted in this many steps. A process that was stopped meanwhile has made only one
/// when it goes on, and hears what has arrived before it makes the next.
const STEPS: u32 = 8;

/// Clones share everything.
#[derive(Clone, Default)]
pub(crate) struct Silence {
    heard: Arc<Mutex<Heard>>,
    /// The leader that has been silent for too long.
    suspect: watch::Sender<Option<Vote>>,
}

/// Which leaders were heard, and the longest silences between.
#[derive(Default)]
struct Heard {
    leader: Option<(Vote, Instant)>,
    /// Goes on for a while if it was replaced by mistake.
    former: Option<(Vote, Instant)>,
    /// When `newer` was begun.
    since: Option<Instant>,
    newer: Duration,
    older: Duration,
}

impl Heard {
    /// Something of this leader has arrived. A silence as long as `election` says nothing about the
    /// next one: a leader that was away for so long was lost.
    fn hear(&mut self, vote: Vote, now: Instant, election: Duration) {
        let known = [&mut self.leader, &mut self.former].into_iter().flatten();
        let Some((_, last)) = known.into_iter().find(|(known, _)| *known == vote) else {
            if self.leader.is_none_or(|(leader, _)| leader.term < vote.term) {
                self.former = self.leader.replace((vote, now));
            }
            return;
        };
        let silence = now - std::mem::replace(last, now);
        if self.since.is_none_or(|since| now - since >= MEMORY) {
            (self.since, self.older) = (Some(now), std::mem::take(&mut self.newer));
        }
        if silence < election {
            self.newer = self.newer.max(silence);
        }
    }

    /// The silence after which a leader with this heartbeat is suspected.
    fn bearable(&self, heartbeat: Duration) -> Duration {
        fail::fail_point!("leader-suspected-early", |_| heartbeat / 20);
        (heartbeat * HEARTBEATS_MIN).max(self.newer.max(self.older) * TIMES_LONGEST)
    }
}

impl Silence {
    fn heard(&self) -> MutexGuard<'_, Heard> {
        self.heard.lock().expect("no code panics while it holds this lock")
    }

    /// Returns once the leader with this vote has been silent for too long.
    pub(crate) async fn of(&self, leader: Vote) {
        // The sender lives as long as this.
        let _ = self.suspect.subscribe().wait_for(|suspect| *suspect == Some(leader)).await;
    }
}

impl Raft {
    /// Something has arrived from the leader with this vote.
    pub(crate) fn hear(&self, leader: Vote) {
        self.0.silence.heard().hear(leader, Instant::now(), self.timing().election);
    }

    /// Keeps up to date whether the leader has been silent for too long, until Raft has ended.
    pub(crate) async fn watch_silence(self) {
        let silence = &self.0.silence;
        let (mut steps, mut before) = (0, None);
        while !self.is_stopped() {
            let (leader, bearable) = {
                let heard = silence.heard();
                (heard.leader, heard.bearable(self.timing().heartbeat))
            };
            steps = if leader == before { STEPS.min(steps + 1) } else { 0 };
            before = leader;
            let suspect = leader.filter(|_| steps == STEPS).map(|(vote, _)| vote);
            silence.suspect.send_if_modified(|known| std::mem::replace(known, suspect) != suspect);
            sleep(bearable / STEPS).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEARTBEAT: Duration = Duration::from_millis(100);
    const ELECTION: Duration = Duration::from_secs(1);

    /// The first leader is heard at these times, in milliseconds, and the second one at those.
    #[track_caller]
    fn check(first: &[u64], second: &[u64], expected_ms: u64) {
        let start = Instant::now();
        let mut heard = Heard::default();
        let mut all: Vec<(u64, u64)> = first.iter().map(|at| (*at, 1)).collect();
        all.extend(second.iter().map(|at| (*at, 2)));
        all.sort_unstable();
        for (at, term) in all {
            let vote = Vote { term, node: term, committed: true };
            heard.hear(vote, start + Duration::from_millis(at), ELECTION);
        }
        assert_eq!(heard.bearable(HEARTBEAT), Duration::from_millis(expected_ms));
    }

    #[test]
    fn a_leader_may_be_silent_for_twice_as_long_as_it_was_before() {
        check(&[0, 100, 200, 300], &[], 400);
        check(&[0, 100, 600], &[], 1000);
        // It was lost.
        check(&[0, 100, 1200], &[], 400);
        // Silences between two leaders are no measure.
        check(&[0, 100], &[700, 800], 400);
        // The first one was only slow.
        check(&[0, 100, 900], &[700, 800], 1600);
        // After ten minutes it is still known, after twenty no more.
        let minutes = |many: u64| 600 + 60_000 * many;
        check(&[0, 600], &[700, minutes(11), minutes(12)], 1200);
        check(&[0, 600], &[700, minutes(11), minutes(22), minutes(23)], 400);
    }
}
