//! Determines the leader that is reported to the rest of the server.
//!
//! An openraft leader does not step down when it loses its quorum, and followers keep reporting a
//! dead leader until another is elected. Clients need to know sooner, so a leader is reported only
//! if, within the last election timeout, a quorum has acknowledged it (on the leader) or this
//! member has received a message from it (on a follower).

use std::{
    pin::pin,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use openraft::async_runtime::watch::WatchReceiver;
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until},
};

use super::{
    OpenMetrics, participants::Participants, supervisor::RaftSupervisor,
    type_config::vote_from_open,
};
use orrery_concurrency::watch;
use orrery_types::{MemberId, Vote};

/// The leader and the term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// `None` while leaderless.
    pub leader: Option<MemberId>,
    pub term: u64,
}

/// openraft's own view of the election. Unlike its metrics, this does not change with each write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ElectionState {
    /// `None` until the first metrics are read.
    pub(super) vote: Option<Vote>,
    /// True even without a quorum.
    pub(super) is_leader: bool,
}

/// Tracks when this member last had contact with a leader.
#[derive(Clone)]
pub(crate) struct LeaderContact(Arc<Inner>);

struct Inner {
    /// When entries or a heartbeat were last accepted from a leader.
    last_contact: watch::Sender<Option<Instant>>,
    /// When the last leader was lost; `None` while there is one. Initially the start time.
    lost_at: Mutex<Option<Instant>>,
}

impl Default for LeaderContact {
    fn default() -> LeaderContact {
        let last_contact = watch::Sender::default();
        let lost_at = Mutex::new(Some(Instant::now()));
        LeaderContact(Arc::new(Inner { last_contact, lost_at }))
    }
}

impl LeaderContact {
    pub(crate) fn record(&self) {
        self.0.last_contact.send_replace(Some(Instant::now()));
    }

    pub(crate) fn last(&self) -> Option<Instant> {
        *self.0.last_contact.borrow()
    }

    /// Subscribes to leader contact events.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Instant>> {
        self.0.last_contact.subscribe()
    }

    fn observe(&self, leadership: Leadership) {
        let mut lost_at = self.lost_at();
        *lost_at = leadership.leader.is_none().then(|| lost_at.unwrap_or_else(Instant::now));
    }

    /// Returns how long this member has been without a leader.
    pub(crate) fn leaderless_for(&self) -> Duration {
        self.lost_at().map_or(Duration::ZERO, |at| at.elapsed())
    }

    fn lost_at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.0.lost_at.lock().expect("contact lock poisoned")
    }
}

/// The inputs to [`evaluate`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Observation {
    pub(crate) id: MemberId,
    pub(crate) term: u64,
    /// The leader according to openraft.
    pub(crate) leader: Option<MemberId>,
    /// This member is the only voter.
    pub(crate) sole_voter: bool,
    /// When a quorum last acknowledged this member as leader.
    pub(crate) quorum_acked: Option<Instant>,
    pub(crate) last_contact: Option<Instant>,
}

pub(crate) fn evaluate(input: Observation, now: Instant, election: Duration) -> Leadership {
    let fresh = |at: Option<Instant>| at.is_some_and(|at| now.duration_since(at) < election);
    let leader = input.leader.filter(|leader| {
        if *leader == input.id {
            input.sole_voter || fresh(input.quorum_acked)
        } else {
            fresh(input.last_contact)
        }
    });
    Leadership { leader, term: input.term }
}

/// The channels that publish leadership to the rest of the server.
#[derive(Default)]
pub(super) struct Publishers {
    pub(super) leadership: watch::Sender<Leadership>,
    pub(super) leader: watch::Sender<Option<MemberId>>,
    pub(super) election: watch::Sender<ElectionState>,
}

/// Publishes the leader and the participants on every change, until Raft stops.
///
/// openraft's metrics change several times per write. They are therefore followed only without a
/// leader, and for one election timeout after a new vote or a notification of `reconfigured`.
/// Otherwise they are read once per election timeout.
pub(super) async fn run(
    id: MemberId,
    supervisor: RaftSupervisor,
    contact: LeaderContact,
    reconfigured: Arc<Notify>,
    out: Publishers,
    mut participants: Participants,
) {
    let mut instance = supervisor.current();
    let mut published = None;
    let mut contact_rx = contact.subscribe();
    let mut timer = pin!(sleep_until(Instant::now()));
    loop {
        let mut metrics = instance.metrics.clone();
        let mut votes = instance.raft.watch_vote_progress();
        let mut unsettled_at = Instant::now();
        loop {
            contact_rx.mark_unchanged();
            let (input, election, is_applied) = {
                let metrics = metrics.borrow_and_update();
                let is_applied = participants.observe(&metrics);
                let vote = Some(vote_from_open(&metrics.vote));
                let is_leader = metrics.state.is_leader();
                (observe(id, &metrics, &contact), ElectionState { vote, is_leader }, is_applied)
            };
            let now = Instant::now();
            let timeout = instance.timing.election;
            let state = evaluate(input, now, timeout);
            let has_changed = published.replace((state, election)) != Some((state, election));
            if has_changed {
                contact.observe(state);
                out.leadership.send_if_changed(state);
                out.leader.send_if_changed(state.leader);
                out.election.send_if_changed(election);
            }
            // Contact only postpones the expiry, so the timer can run until it fires.
            if has_changed || timer.is_elapsed() {
                let last =
                    if state.leader == Some(id) { input.quorum_acked } else { input.last_contact };
                let expiry = last.map(|last| last + timeout).filter(|expiry| *expiry > now);
                timer.as_mut().reset(expiry.unwrap_or(now + timeout));
            }
            if has_changed || !is_applied || state.leader.is_none() {
                unsettled_at = now;
            }
            let is_settled = now >= unsettled_at + timeout;
            tokio::select! {
                biased;
                changed = metrics.changed(), if !is_settled => if changed.is_err() {
                    break;
                },
                () = reconfigured.notified() => unsettled_at = Instant::now(),
                // Also completes when the instance stops.
                _ = votes.changed(), if is_settled => unsettled_at = Instant::now(),
                // A new leader appears in the metrics before its first message arrives.
                _ = contact_rx.changed(), if state.leader.is_none() => (),
                () = &mut timer => (),
            }
        }
        let Some(next) = supervisor.successor(&instance).await else { return };
        instance = next;
        published = None;
    }
}

fn observe(id: MemberId, metrics: &OpenMetrics, contact: &LeaderContact) -> Observation {
    let mut voters = metrics.membership_config.voter_ids();
    Observation {
        id,
        term: metrics.current_term,
        leader: metrics.current_leader.map(MemberId),
        sole_voter: voters.next() == Some(id.0) && voters.next().is_none(),
        quorum_acked: metrics
            .last_quorum_acked
            .and_then(|at| Instant::now().checked_sub(openraft::Instant::elapsed(&*at))),
        last_contact: contact.last(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ELECTION: Duration = Duration::from_secs(1);

    #[track_caller]
    fn check(leader: u64, sole_voter: bool, acked_ms: u64, contact_ms: u64, expected: Option<u64>) {
        let start = Instant::now();
        let at = |ms| Some(start + Duration::from_millis(ms));
        let input = Observation {
            id: MemberId(1),
            term: 3,
            leader: Some(MemberId(leader)),
            sole_voter,
            quorum_acked: at(acked_ms),
            last_contact: at(contact_ms),
        };
        let actual = evaluate(input, start + Duration::from_secs(5), ELECTION);
        assert_eq!(actual, Leadership { leader: expected.map(MemberId), term: 3 });
    }

    #[test]
    fn leader_requires_recent_quorum_ack() {
        check(1, false, 4500, 0, Some(1));
        check(1, false, 3900, 4900, None);
        check(1, true, 0, 0, Some(1));
    }

    #[test]
    fn follower_requires_recent_leader_contact() {
        check(2, false, 0, 4500, Some(2));
        check(2, false, 4900, 3900, None);
    }
}
