//! Determines the leader that is reported to the rest of the server.
//!
//! An openraft leader does not step down when it loses its quorum, and followers keep reporting a
//! dead leader until another is elected. Clients need to know sooner, so a leader is reported only
//! if, within the last election timeout, a quorum has acknowledged it (on the leader) or this
//! member has received a message from it (on a follower).

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep};

use super::{OpenMetrics, participants::Participants, supervisor::Runs};
use base::{sync::watch, types::MemberId};

/// The leader and the term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// `None` while leaderless.
    pub leader: Option<MemberId>,
    pub term: u64,
}

/// Tracks when this member last had contact with a leader.
#[derive(Clone)]
pub(crate) struct Heard(Arc<Times>);

struct Times {
    /// When entries or a heartbeat were last accepted from a leader.
    heard: watch::Sender<Option<Instant>>,
    /// When a leader, possibly this member, was last known. Initially the start time.
    led: Mutex<Instant>,
}

impl Default for Heard {
    fn default() -> Heard {
        let (heard, led) = (watch::Sender::default(), Mutex::new(Instant::now()));
        Heard(Arc::new(Times { heard, led }))
    }
}

impl Heard {
    pub(crate) fn now(&self) {
        self.0.heard.send_replace(Some(Instant::now()));
    }

    pub(crate) fn last(&self) -> Option<Instant> {
        *self.0.heard.borrow()
    }

    /// Subscribes to leader contact events.
    pub(crate) fn announced(&self) -> watch::Receiver<Option<Instant>> {
        self.0.heard.subscribe()
    }

    fn note(&self, leadership: Leadership) {
        if leadership.leader.is_some() {
            *self.led() = Instant::now();
        }
    }

    /// Returns how long this member has been without a leader.
    pub(crate) fn leaderless_for(&self) -> Duration {
        self.led().elapsed()
    }

    fn led(&self) -> MutexGuard<'_, Instant> {
        self.0.led.lock().expect("contact lock poisoned")
    }
}

/// The inputs to [`evaluate`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Evidence {
    pub(crate) id: MemberId,
    pub(crate) term: u64,
    /// The leader according to openraft.
    pub(crate) leader: Option<MemberId>,
    /// This member is the only voter.
    pub(crate) alone: bool,
    /// When a quorum last acknowledged this member as leader.
    pub(crate) quorum_acked: Option<Instant>,
    pub(crate) heard: Option<Instant>,
}

pub(crate) fn judge(evidence: Evidence, now: Instant, election: Duration) -> Leadership {
    let fresh = |at: Option<Instant>| at.is_some_and(|at| now.duration_since(at) < election);
    let leader = evidence.leader.filter(|leader| {
        if *leader == evidence.id {
            evidence.alone || fresh(evidence.quorum_acked)
        } else {
            fresh(evidence.heard)
        }
    });
    Leadership { leader, term: evidence.term }
}

/// The channels that publish leadership to the rest of the server.
pub(super) struct Shown {
    pub(super) leadership: watch::Sender<Leadership>,
    pub(super) leader: watch::Sender<Option<MemberId>>,
    pub(super) participants: Participants,
}

impl Shown {
    /// Also returns a leadership receiver, which starts without a leader.
    pub(super) fn new(
        leader: watch::Sender<Option<MemberId>>,
        participants: Participants,
    ) -> (Shown, watch::Receiver<Leadership>) {
        let (leadership, receiver) = watch::channel(Leadership::default());
        (Shown { leadership, leader, participants }, receiver)
    }
}

/// Publishes the leader and the participants on every change and once per heartbeat interval, until
/// Raft stops.
pub(super) async fn watch(id: MemberId, runs: Runs, heard: Heard, mut shown: Shown) {
    let mut run = runs.now();
    let mut heard_now = heard.announced();
    loop {
        let mut metrics = run.metrics.clone();
        loop {
            heard_now.mark_unchanged();
            let evidence = {
                let metrics = metrics.borrow_and_update();
                shown.participants.see(&metrics);
                evidence(id, &metrics, &heard)
            };
            let now = judge(evidence, Instant::now(), run.timing.election);
            heard.note(now);
            shown.leadership.send_if_modified(|shown| std::mem::replace(shown, now) != now);
            let leader = now.leader;
            shown.leader.send_if_modified(|shown| std::mem::replace(shown, leader) != leader);
            tokio::select! {
                biased;
                changed = metrics.changed() => if changed.is_err() {
                    break;
                },
                // A new leader appears in the metrics before its first message arrives.
                _ = heard_now.changed(), if leader.is_none() => (),
                () = sleep(run.timing.heartbeat) => (),
            }
        }
        let Some(next) = runs.after(&run).await else { return };
        run = next;
    }
}

fn evidence(id: MemberId, metrics: &OpenMetrics, heard: &Heard) -> Evidence {
    let mut voters = metrics.membership_config.voter_ids();
    Evidence {
        id,
        term: metrics.current_term,
        leader: metrics.current_leader.map(MemberId),
        alone: voters.next() == Some(id.0) && voters.next().is_none(),
        quorum_acked: metrics
            .last_quorum_acked
            .and_then(|at| Instant::now().checked_sub(openraft::Instant::elapsed(&*at))),
        heard: heard.last(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ELECTION: Duration = Duration::from_secs(1);

    #[track_caller]
    fn check(leader: u64, alone: bool, acked_ms: u64, heard_ms: u64, expected: Option<u64>) {
        let start = Instant::now();
        let at = |ms| Some(start + Duration::from_millis(ms));
        let evidence = Evidence {
            id: MemberId(1),
            term: 3,
            leader: Some(MemberId(leader)),
            alone,
            quorum_acked: at(acked_ms),
            heard: at(heard_ms),
        };
        let judged = judge(evidence, start + Duration::from_secs(5), ELECTION);
        assert_eq!(judged, Leadership { leader: expected.map(MemberId), term: 3 });
    }

    #[test]
    fn a_leader_counts_while_its_quorum_answers() {
        check(1, false, 4500, 0, Some(1));
        check(1, false, 3900, 4900, None);
        check(1, true, 0, 0, Some(1));
    }

    #[test]
    fn a_followers_leader_counts_while_it_is_heard() {
        check(2, false, 0, 4500, Some(2));
        check(2, false, 4900, 3900, None);
    }
}
