//! Decides from health and connectivity when a leader should step down, and for whom.

use std::{collections::BTreeSet, time::Duration};

use super::Tracker;
use crate::health::{
    limits::{LOG_BACKLOG_MAX, STALL_FATAL},
    peer::{Contact, Peer},
};
use orrery_proto::health::Condition;
use orrery_types::MemberId;

/// The conditions that a leader's flapping links cause on its followers.
const CAUSED_BY_LEADER: [Condition; 3] =
    [Condition::Isolated, Condition::Behind, Condition::NoLeader];

/// The advice to transfer leadership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepDown {
    /// Completes a sentence whose subject is the leader.
    pub reason: &'static str,
    /// The members that would do better. Never empty.
    pub successors: Vec<MemberId>,
}

/// Whether leadership may move to a peer automatically. Better values compare less.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Eligibility {
    /// Nothing speaks against it. This includes a member that has not reported yet.
    Eligible,
    /// It works now, but failed recently or reaches fewer voters than this member.
    HeldDown,
    Unhealthy,
}

impl Tracker {
    /// Compares the links of each peer with this member's, and records the peers' faults.
    pub(super) fn observe_successors(&mut self) {
        let own = self.linked_voters(self.id);
        let ids: Vec<MemberId> = self.peers.keys().copied().collect();
        for id in ids {
            let linked = self.linked_voters(id);
            let Some(peer) = self.peers.get_mut(&id) else { continue };
            let differs = peer.report.is_some() && linked != own;
            let gains = linked.difference(&own).any(|voter| peer.reaches_steadily(*voter));
            peer.better_links.observe_if(self.now, gains && linked.is_superset(&own));
            peer.worse_links.observe_if(self.now, differs && linked.is_subset(&own));
            let is_faulty = (peer.contact == Contact::Lost && peer.was_reached)
                || peer.condition().is_some_and(Condition::is_degraded)
                || peer.worse_links.age() >= self.limits.better_links;
            // An isolated member would blame all others.
            if is_faulty && self.state.condition == Condition::Healthy && self.state.has_leader {
                peer.hold_down.record_fault(self.now, self.limits.stall);
            }
        }
    }

    /// Returns `id` and the voters with which it has a working link in both directions, as far as
    /// that is known.
    fn linked_voters(&self, id: MemberId) -> BTreeSet<MemberId> {
        let reaches = |from: MemberId, to: MemberId| {
            if from == self.id {
                return self.peers.get(&to).map(|peer| peer.contact != Contact::Lost);
            }
            Some(self.peers.get(&from)?.report.as_ref()?.reachable.contains(&to.0))
        };
        let is_linked = |other: &MemberId| {
            *other == id
                || (reaches(id, *other) == Some(true) && reaches(*other, id) != Some(false))
        };
        self.progress.voters.iter().copied().filter(is_linked).collect()
    }

    pub(in crate::health) fn eligibility(&self, id: MemberId) -> Eligibility {
        let Some(peer) = self.peers.get(&id) else { return Eligibility::Eligible };
        if peer.contact == Contact::Lost
            || peer.condition().is_some_and(|c| c != Condition::Healthy)
        {
            Eligibility::Unhealthy
        } else if peer.worse_links.is_running() || self.is_held_down(peer) {
            Eligibility::HeldDown
        } else {
            Eligibility::Eligible
        }
    }

    /// Returns the advice to step down, if this member leads and another would do better.
    pub(in crate::health) fn step_down(&self) -> Option<StepDown> {
        self.stall_step_down().or_else(|| self.flapping_step_down()).or_else(|| {
            self.advise("reaches fewer voters than another member", |_, peer| {
                peer.better_links.age() >= self.limits.better_links && !self.is_held_down(peer)
            })
        })
    }

    /// Handles links that fail often, but too briefly for an election. Ignores the hold-down,
    /// because this member has recorded its own outages as faults of its peers. For the same
    /// reason, there may be no healthy peer. A transfer waits until its target has all entries.
    fn flapping_step_down(&self) -> Option<StepDown> {
        let is_steady = |peer: &Peer| peer.contact != Contact::Lost && !peer.is_flapping;
        if self.is_quorum(|id| self.peers.get(&id).is_none_or(is_steady)) {
            return None;
        }
        let reason = "keeps losing contact with its quorum";
        let has_steady_quorum = |id, peer: &Peer| {
            self.is_quorum(|voter| {
                voter == id || (voter != self.id && peer.reaches_steadily(voter))
            })
        };
        self.advise(reason, has_steady_quorum)
            .or_else(|| self.advise_among(&CAUSED_BY_LEADER, reason, has_steady_quorum))
    }

    /// Like [`Tracker::step_down`], but considers only this member's storage.
    pub(super) fn stall_step_down(&self) -> Option<StepDown> {
        let allowance = self.apply_allowance();
        let condition = if self.is_log_outlier && !self.tolerates_log_stall() {
            Condition::LogStalled
        } else if self.timers.trailing.age() >= self.limits.stall + allowance {
            Condition::ApplyStalled
        } else if self.lag.get() >= self.limits.lag + allowance {
            Condition::Behind
        } else {
            return None;
        };
        // A member that failed recently is still better than one that keeps failing now.
        let is_urgent = self.timers.unhealthy.age() >= self.limits.stall;
        let reason = condition.describe();
        self.advise(reason, |_, peer| !self.is_held_down(peer))
            .or_else(|| self.advise(reason, |_, _| is_urgent))
    }

    /// Returns whether requests still complete through the followers' logs. A transfer would then
    /// only fail the clients that have no other endpoint, because this member could not save its
    /// vote.
    fn tolerates_log_stall(&self) -> bool {
        let waited = self.timers.trailing.age().max(self.timers.quorum.age());
        waited < self.limits.degraded + self.round_trip()
            && self.progress.queued_log_bytes < LOG_BACKLOG_MAX
            && self.timers.unhealthy.age() < STALL_FATAL
    }

    pub(super) fn has_better_connected_peer(&self) -> bool {
        self.is_leader() && self.peers.values().any(|peer| peer.better_links.is_running())
    }

    fn advise(
        &self,
        reason: &'static str,
        accepts: impl Fn(MemberId, &Peer) -> bool,
    ) -> Option<StepDown> {
        self.advise_among(&[Condition::Healthy], reason, accepts)
    }

    /// Advises a transfer to the accepted peers that are in one of `conditions`, and could win.
    fn advise_among(
        &self,
        conditions: &[Condition],
        reason: &'static str,
        accepts: impl Fn(MemberId, &Peer) -> bool,
    ) -> Option<StepDown> {
        if !self.is_leader() {
            return None;
        }
        let peers = self.peers.iter().filter(|(id, peer)| {
            peer.condition().is_some_and(|condition| conditions.contains(&condition))
                && accepts(**id, peer)
                && self.can_win(**id, peer)
        });
        let successors: Vec<MemberId> = peers.map(|(id, _)| *id).collect();
        (!successors.is_empty()).then_some(StepDown { reason, successors })
    }

    /// Returns whether the peer could win an election. A transfer that fails would also end the
    /// reads and lease renewals that a stalled leader still serves.
    fn can_win(&self, id: MemberId, peer: &Peer) -> bool {
        let can_vote = |voter: MemberId| {
            let report = self.peers.get(&voter).and_then(|peer| peer.report.as_ref());
            // A slow log has a young pending write at times, so its condition counts too.
            let (condition, stall) = match report {
                _ if voter == self.id => (self.state.condition, self.log_stall()),
                Some(report) => (report.condition(), Duration::from_millis(report.log_stall_ms)),
                None => return true,
            };
            condition != Condition::LogStalled && stall < self.limits.recovered
        };
        let linked = self.linked_voters(id);
        peer.report.as_ref().is_some_and(|report| report.may_lead)
            && linked.contains(&id)
            && can_vote(id)
            && self.is_quorum(|voter| linked.contains(&voter) && can_vote(voter))
    }

    fn is_held_down(&self, peer: &Peer) -> bool {
        peer.hold_down.is_active(self.now, self.limits.hold_down)
    }

    fn is_leader(&self) -> bool {
        self.progress.leadership.leader == Some(self.id) && self.state.has_leader
    }
}
