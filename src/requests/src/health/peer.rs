//! What the health monitor knows about one peer.

use std::time::Duration;

use super::{
    limits::Limits,
    timers::{HoldDown, Timer},
};
use orrery_proto::health::{Condition, HealthReport};
use orrery_raft::LinkProgress;
use orrery_types::MemberId;

/// Whether a peer responds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Contact {
    Prompt,
    /// A response is overdue.
    Late,
    #[default]
    Lost,
}

#[derive(Debug, Default)]
pub(super) struct Peer {
    pub(super) contact: Contact,
    /// The peer has responded since this process started.
    pub(super) was_reached: bool,
    /// Contact was lost repeatedly within [`Limits::flapping`].
    pub(super) is_flapping: bool,
    /// The latest report has announced a shutdown. Outlasts the loss of contact.
    pub(super) is_stopping: bool,
    /// The last two times at which contact was lost, oldest first.
    lost_at: [Option<Duration>; 2],
    pub(super) link: LinkProgress,
    pub(super) is_witness: bool,
    /// The latest report, unless contact is lost.
    pub(super) report: Option<HealthReport>,
    pub(super) hold_down: HoldDown,
    /// Runs while the peer reaches every voter that this member reaches, and more.
    pub(super) better_links: Timer,
    /// Runs while the opposite holds.
    pub(super) worse_links: Timer,
    /// Runs while a response is expected and nothing arrives.
    silence: Timer,
    /// The link's reply count at the start of the last exchange.
    replies_before: Option<u64>,
    is_exchanging: bool,
    /// The start of the last exchange; `None` if the next is due now.
    exchanged_at: Option<Duration>,
}

impl Peer {
    pub(super) fn observe(&mut self, now: Duration, link: LinkProgress, limits: &Limits) {
        if link.is_connected && !self.link.is_connected {
            self.schedule_exchange();
        }
        self.link = link;
        // Any reply counts, because an exchange may be queued behind large proposals.
        let is_waiting = self.is_exchanging || self.replies_before == Some(link.replies);
        self.silence.observe(now, (is_waiting || !link.is_connected).then_some(link.replies));
        self.was_reached |= link.is_connected;
        let overdue = self.silence.age().saturating_sub(self.response_time(limits));
        let was_lost = self.contact == Contact::Lost;
        self.contact = if overdue >= limits.degraded || !self.was_reached {
            Contact::Lost
        } else if overdue >= limits.tick / 2 || !link.is_connected {
            Contact::Late
        } else {
            Contact::Prompt
        };
        if self.contact == Contact::Lost {
            self.report = None;
            if !was_lost {
                self.lost_at = [self.lost_at[1], Some(now)];
            }
        }
        self.is_flapping = self.lost_at[0].is_some_and(|at| now - at < limits.flapping);
    }

    /// Returns the time that a response may take, given the distance and the peer's CPU load.
    fn response_time(&self, limits: &Limits) -> Duration {
        self.link.round_trip * 2 + self.pause(limits) * 3 / 2
    }

    /// Returns the peer's longest recent scheduling delay, as far as it is tolerated.
    pub(super) fn pause(&self, limits: &Limits) -> Duration {
        let pause = self.report.as_ref().map_or(0, |report| report.longest_pause_ms);
        Duration::from_millis(pause).min(limits.degraded)
    }

    /// Starts an exchange if the last one is complete and `interval` old.
    pub(super) fn begin_exchange(&mut self, now: Duration, interval: Duration) -> bool {
        let is_due = self.exchanged_at.is_none_or(|at| now - at >= interval);
        if !is_due || self.is_exchanging || !self.link.is_connected {
            return false;
        }
        self.is_exchanging = true;
        self.exchanged_at = Some(now);
        self.replies_before = Some(self.link.replies);
        self.silence.observe(now, self.replies_before);
        true
    }

    pub(super) fn end_exchange(&mut self) {
        self.is_exchanging = false;
    }

    pub(super) fn schedule_exchange(&mut self) {
        self.exchanged_at = None;
    }

    /// Stores `report` unless it is outdated. Returns whether it needs attention before the next
    /// tick.
    pub(super) fn receive(&mut self, report: HealthReport) -> bool {
        let old = self.report.as_ref();
        if old.is_some_and(|old| old.run == report.run && old.sequence > report.sequence) {
            return false;
        }
        let state = |report: &HealthReport| (report.condition, report.is_checking);
        let has_changed = old.map(state) != Some(state(&report));
        self.is_stopping = report.is_stopping;
        self.report = Some(report);
        has_changed
    }

    /// Returns whether the peer reports a link to `other` that works and is not flapping.
    pub(super) fn reaches_steadily(&self, other: MemberId) -> bool {
        let report = self.report.as_ref();
        report.is_some_and(|r| r.reachable.contains(&other.0) && !r.flapping.contains(&other.0))
    }

    pub(super) fn condition(&self) -> Option<Condition> {
        self.report.as_ref().map(HealthReport::condition)
    }
}
