//! Lease timers for one leadership term, and selection of due checkpoints.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use super::unapplied::UnappliedRevokes;
use crate::lease::TTL_DEFERRED;
use orrery_tables::lease::{Cadence, ExpiryQueue, Renewal};
use orrery_types::LeaseId;

/// Interval between scans of all leases for checkpoints. A leader that fails within this time plus
/// 1 s has checkpointed none of the time that it counted.
const SCAN_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum leases per checkpoint command.
const CHECKPOINT_MAX: usize = 1000;

/// Lease expiry state, held only by the leader.
pub(super) struct Timers {
    pub(super) queue: ExpiryQueue,
    /// The leadership term. The timers are invalid in any other.
    pub(super) term: u64,
    /// Time of the last complete checkpoint scan.
    scanned: Instant,
    /// Leases whose checkpoint must be cleared before their renewal is acknowledged.
    to_clear: BTreeSet<LeaseId>,
    /// Index of the last checkpoint command committed by this leader.
    pub(super) last_checkpoint: u64,
    pub(super) cadence: Cadence,
    /// Time added to leases after a period without a leader.
    pub(super) extension: Duration,
    /// Lower bound on the extension that the next leader adds.
    pub(super) next_extension: Duration,
    /// Set after a loss of quorum, during which no lease could be renewed.
    pub(super) interrupted: bool,
}

impl Timers {
    pub(super) fn new(term: u64, extension: Duration, now: Instant) -> Timers {
        Timers {
            queue: ExpiryQueue::default(),
            term,
            scanned: now,
            to_clear: BTreeSet::new(),
            last_checkpoint: 0,
            cadence: Cadence::Steady,
            extension,
            next_extension: extension,
            interrupted: false,
        }
    }

    /// Returns the timers if `leader_term` is their term, extending the leases after an
    /// interruption.
    pub(super) fn active(&mut self, leader_term: Option<u64>, now: Instant) -> Option<&mut Timers> {
        if leader_term != Some(self.term) {
            return None;
        }
        if std::mem::take(&mut self.interrupted) {
            self.queue.resume(now, self.extension);
        }
        Some(self)
    }

    /// Resets a lease to its full TTL. If other members may hold a shorter checkpoint, queues it
    /// for clearing and returns `None`.
    fn renew(&mut self, id: LeaseId, now: Instant) -> Option<Renewal> {
        let renewal = self.queue.renew(id, now);
        fail::fail_point!("renewed-untold", |_| Some(renewal));
        let is_short = matches!(renewal, Renewal::Renewed { .. }) && self.queue.has_checkpoint(id);
        if is_short {
            self.to_clear.insert(id);
        }
        (!is_short).then_some(renewal)
    }

    /// Renews a lease and returns its TTL, 0 if it is gone, or [`TTL_DEFERRED`]. `unapplied` is set
    /// while the apply loop is stalled.
    pub(super) fn handle_renew(
        &mut self,
        id: LeaseId,
        now: Instant,
        unapplied: Option<&UnappliedRevokes>,
    ) -> i64 {
        match self.renew(id, now) {
            _ if unapplied.is_some_and(|unapplied| unapplied.may_revoke(id)) => TTL_DEFERRED,
            Some(Renewal::Renewed { ttl_secs }) => ttl_secs,
            // Its grant may be among the unapplied entries.
            Some(Renewal::NotFound) if unapplied.is_some() => TTL_DEFERRED,
            // An expired lease stays expired, even if its revocation is not applied yet.
            Some(Renewal::Expired | Renewal::NotFound) => 0,
            None => TTL_DEFERRED,
        }
    }

    /// Returns the next batch of checkpoints. A TTL of 0 clears a checkpoint.
    pub(super) fn next_batch(&mut self, now: Instant, applied: u64) -> Vec<(LeaseId, i64)> {
        let mut batch = Vec::new();
        while batch.len() < CHECKPOINT_MAX
            && let Some(id) = self.to_clear.pop_first()
        {
            batch.push((id, 0));
        }
        // An earlier checkpoint that is applied late would be mistaken for a new one.
        if applied < self.last_checkpoint {
            return batch;
        }
        let checkpoints = self.checkpoints(now, CHECKPOINT_MAX - batch.len());
        checkpoints.iter().for_each(|(id, _)| self.queue.begin_checkpoint(*id));
        batch.extend(checkpoints);
        batch
    }

    /// Returns up to `max` due checkpoints. Rate-limited because it scans all leases.
    fn checkpoints(&mut self, now: Instant, max: usize) -> Vec<(LeaseId, i64)> {
        let is_due = now.duration_since(self.scanned) >= SCAN_INTERVAL;
        if max == 0 || !is_due && self.cadence == Cadence::Steady {
            return Vec::new();
        }
        let checkpoints: Vec<_> =
            self.queue.checkpoints(now, self.cadence, self.next_extension).take(max).collect();
        if checkpoints.len() < max {
            self.scanned = now;
        }
        checkpoints
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_tables::lease::Lease;

    #[test]
    fn timers_run_only_while_leader_in_their_term() {
        let start = Instant::now();
        let lease =
            Lease { id: LeaseId::from_wire(1).unwrap(), ttl_secs: 10, remaining_secs: None };
        let mut timers = Timers::new(3, Duration::from_secs(1), start);
        timers.queue.grant(lease, start);
        assert!(timers.active(None, start).is_none());
        assert!(timers.active(Some(4), start).is_none());

        let due = |timers: &mut Timers, secs| {
            let now = start + Duration::from_secs(secs);
            timers.active(Some(3), now).map(|timers| timers.queue.due(now).count())
        };
        assert_eq!(due(&mut timers, 9), Some(0));
        timers.interrupted = true;
        assert_eq!(due(&mut timers, 30), Some(0), "extended after interruption");
        assert_eq!(due(&mut timers, 40), Some(0));
        assert_eq!(due(&mut timers, 41), Some(1));
    }
}
