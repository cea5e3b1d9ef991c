//! Schedules the exchanges of reports, and takes their results.

use super::{Tracker, millis};
use crate::health::limits::Limits;
use orrery_proto::health::HealthReport;
use orrery_types::MemberId;

impl Tracker {
    /// Returns the peers to exchange reports with now. Each needs [`Tracker::end_exchange`].
    pub(in crate::health) fn begin_exchanges(&mut self) -> Vec<MemberId> {
        let Limits { tick, exchange, .. } = self.limits;
        let interval = if self.is_anyone_checking() { tick / 2 } else { exchange };
        let mut due = Vec::new();
        for (id, peer) in &mut self.peers {
            if peer.begin_exchange(self.now, interval) {
                due.push(*id);
            }
        }
        due
    }

    /// Takes the peer's response, or `None` if there was none.
    pub(in crate::health) fn end_exchange(&mut self, id: MemberId, report: Option<HealthReport>) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        peer.end_exchange();
        match report {
            Some(report) => _ = peer.receive(report),
            None => peer.report = None,
        }
    }

    /// See [`Peer::receive`](super::Peer::receive).
    pub(in crate::health) fn receive(&mut self, from: MemberId, report: HealthReport) -> bool {
        self.peers.get_mut(&from).is_some_and(|peer| peer.receive(report))
    }

    /// Returns the report for peers. `applied` is the current index, which may be newer than the
    /// last sample.
    pub(in crate::health) fn report(&mut self, applied: u64) -> HealthReport {
        self.sequence += 1;
        let flapping = self.peers.iter().filter(|(_, peer)| peer.is_flapping);
        HealthReport {
            run: self.run,
            sequence: self.sequence,
            condition: self.state.condition.into(),
            is_checking: self.is_checking,
            term: self.progress.leadership.term,
            has_leader: self.state.has_leader,
            applied,
            reachable: self.reachable(),
            flapping: flapping.map(|(id, _)| id.0).collect(),
            may_lead: self.may_lead,
            log_stall_ms: millis(self.timers.log.age()),
            slowest_log_ms: millis(self.slowest_log.get()),
            slowest_apply_ms: millis(self.slowest_apply.get()),
            longest_pause_ms: millis(self.longest_pause.get()),
            // The monitor sets this.
            is_stopping: false,
        }
    }
}
