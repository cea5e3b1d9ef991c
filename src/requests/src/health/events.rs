//! Logs each change of leader, quorum and health, and keeps the metrics and timeline current.

use std::{collections::BTreeMap, sync::Arc};

use tracing::{info, warn};

use super::{
    peer::{Contact, Peer},
    timeline::Timeline,
    tracker::Tracker,
};
use orrery_concurrency::watch;
use orrery_proto::{activity::EventKind, etcdserverpb::Member, health::Condition};
use orrery_raft::{Leadership, Raft};
use orrery_tables::membership::Members;
use orrery_telemetry::METRICS;
use orrery_types::MemberId;

/// Time for a starting member to reach a quorum before it warns.
const CONNECT_TIME_MS: u64 = 5000;

/// The condition of a peer before its first report.
const UNKNOWN: &str = "unknown";

/// Why a peer is unreachable that has announced its shutdown.
const SHUT_DOWN: &str = "was shut down";

/// Remembers what was logged last.
pub(super) struct EventLog {
    raft: Raft,
    members: watch::Receiver<Arc<Members>>,
    /// Has the names until the bootstrap is applied.
    initial_members: Vec<Member>,
    timeline: Timeline,
    /// The latest leader and its term.
    leader: Option<(MemberId, u64)>,
    /// Why that leader was lost; `None` while it leads.
    loss: Option<String>,
    /// `None` until it is first logged.
    has_quorum: Option<bool>,
    condition: Option<Condition>,
    /// The name of each peer's condition.
    peers: BTreeMap<MemberId, &'static str>,
}

impl EventLog {
    pub(super) fn new(
        raft: Raft,
        members: watch::Receiver<Arc<Members>>,
        initial_members: Vec<Member>,
        timeline: Timeline,
    ) -> EventLog {
        let peers = BTreeMap::new();
        EventLog {
            raft,
            members,
            initial_members,
            timeline,
            leader: None,
            loss: None,
            has_quorum: None,
            condition: None,
            peers,
        }
    }

    /// Logs what has changed since the last call.
    pub(super) fn record(&mut self, tracker: &Tracker) {
        let term = self.raft.applied().terms().at_least(tracker.leadership().term);
        self.record_peers(tracker, term);
        self.record_quorum(tracker, term);
        self.record_leader(tracker, term);
        self.record_condition(tracker.state().condition, term);
        METRICS.health.log_stall.set(tracker.log_stall().as_secs_f64());
        METRICS.health.apply_stall.set(tracker.apply_stall().as_secs_f64());
    }

    fn record_leader(&mut self, tracker: &Tracker, term: u64) {
        let Leadership { leader, term: raft_term } = tracker.leadership();
        let current = leader.map(|leader| (leader, raft_term));
        if let Some((old, old_term)) = self.leader
            && self.loss.is_none()
            && current != self.leader
        {
            let cause = self.cause_of_loss(tracker, old, old_term);
            info!(term, leader = self.name(old), leader_id = %old, cause, "lost leader");
            self.loss = Some(cause);
        }
        let Some(new) = leader.filter(|_| self.loss.is_some() || self.leader.is_none()) else {
            return;
        };
        let cause = match self.loss.take() {
            Some(_) if current == self.leader => "contact was restored".to_owned(),
            Some(cause) => cause,
            None => "this member has started".to_owned(),
        };
        let previous = self.leader.map(|(old, _)| self.name(old));
        info!(term, leader = self.name(new), leader_id = %new, previous, cause, "elected leader");
        // A member that starts learns of an election that may be long past.
        if current != self.leader && (previous.is_some() || new == self.raft.id()) {
            let summary = format!("{} was elected leader in term {term}", self.name(new));
            self.timeline.push(
                EventKind::Election,
                summary,
                if previous.is_some() { &cause } else { "" },
            );
        }
        self.leader = current;
    }

    fn cause_of_loss(&self, tracker: &Tracker, old: MemberId, old_term: u64) -> String {
        let name = self.name(old);
        let peer = tracker.peers().get(&old);
        if self.raft.transfers().transferred_term() == old_term {
            let condition = peer.map_or(Some(tracker.state().condition), Peer::condition);
            return match condition.filter(|condition| condition.is_degraded()) {
                Some(condition) => format!("leadership transfer: {name} {}", condition.describe()),
                None => format!("leadership transfer by {name}"),
            };
        }
        match peer {
            Some(peer) if !peer.link.is_connected => format!("the connection to {name} is down"),
            Some(peer) if peer.contact != Contact::Prompt => format!("{name} does not respond"),
            _ if tracker.leadership().term > old_term => "an election has started".to_owned(),
            Some(_) => format!("{name} has stopped sending heartbeats"),
            None => format!("no quorum acknowledges {name}"),
        }
    }

    fn record_quorum(&mut self, tracker: &Tracker, term: u64) {
        let has_quorum = tracker.reaches_quorum();
        let is_connecting =
            self.has_quorum.is_none() && !has_quorum && tracker.summary().age_ms < CONNECT_TIME_MS;
        if is_connecting || self.has_quorum == Some(has_quorum) {
            return;
        }
        self.has_quorum = Some(has_quorum);
        let lost = tracker.peers().iter().filter(|(_, peer)| peer.contact == Contact::Lost);
        let unreachable = lost.map(|(id, _)| self.name(*id)).collect::<Vec<_>>().join(",");
        if has_quorum {
            info!(
                term,
                unreachable,
                cause = "a majority of voters responds",
                "quorum is reachable"
            );
        } else {
            let summary = format!("{} reaches no quorum", self.name(self.raft.id()));
            self.timeline.push(
                EventKind::Fault,
                summary,
                &format!("no response from {unreachable}"),
            );
            warn!(term, unreachable, cause = "too few voters respond", "quorum is unreachable");
        }
    }

    fn record_condition(&mut self, condition: Condition, term: u64) {
        let previous = self.condition.replace(condition);
        if previous == Some(condition) {
            return;
        }
        for other in Condition::ALL {
            METRICS.health.condition.with([other.name()]).set(i64::from(other == condition));
        }
        if let Some(previous) = previous {
            self.log_health(
                self.raft.id(),
                previous.name(),
                condition.name(),
                condition.describe(),
                term,
            );
        }
    }

    fn record_peers(&mut self, tracker: &Tracker, term: u64) {
        self.peers.retain(|id, _| tracker.peers().contains_key(id));
        for (id, peer) in tracker.peers().iter().filter(|(_, peer)| peer.was_reached) {
            let (condition, cause) = match peer.condition() {
                Some(condition) => (condition.name(), condition.describe()),
                None if peer.contact == Contact::Lost => {
                    ("unreachable", if peer.is_stopping { SHUT_DOWN } else { "does not respond" })
                }
                None => continue,
            };
            let previous = self.peers.insert(*id, condition).unwrap_or(UNKNOWN);
            if previous != condition {
                self.log_health(*id, previous, condition, cause, term);
            }
        }
    }

    fn log_health(&self, id: MemberId, previous: &str, condition: &str, cause: &str, term: u64) {
        let name = self.name(id);
        let is_shut_down = cause == SHUT_DOWN;
        let cause = format!("{name} {cause}");
        let is_healthy = condition == Condition::Healthy.name();
        // Meeting a healthy peer is no change of that peer.
        if !is_healthy || previous != UNKNOWN {
            let (kind, summary) = match () {
                () if is_healthy => (EventKind::Recovery, format!("{name} is healthy")),
                () if condition == Condition::Starting.name() => {
                    (EventKind::Change, format!("{name} is starting"))
                }
                () if is_shut_down => (EventKind::Change, cause.clone()),
                () => (EventKind::Fault, cause.clone()),
            };
            self.timeline.push(kind, summary, "");
        }
        // Only the member itself warns, so that a plain restart causes no warning at its peers.
        if id == self.raft.id() && !is_healthy {
            warn!(term, name, member = %id, condition, previous, cause, "member health changed");
        } else {
            info!(term, name, member = %id, condition, previous, cause, "member health changed");
        }
    }

    fn name(&self, id: MemberId) -> String {
        let members = self.members.borrow();
        match self.initial_members.iter().find(|member| member.id == id.0) {
            Some(initial) if members.rows.is_empty() => initial.name.clone(),
            _ => members.name(id),
        }
    }
}
