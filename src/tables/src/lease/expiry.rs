//! Lease expiry timers and checkpoint scheduling on the leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use super::Lease;
use orrery_types::LeaseId;

/// Maximum expiries per second that a new leader schedules: 3/4 of the revoke rate of 1,000/s, so
/// that leases granted later still expire on time.
const EXPIRIES_PER_SECOND: usize = 750;

/// Minimum TTL drift worth a checkpoint; the table stores whole seconds.
const DRIFT_MIN: Duration = Duration::from_secs(1);

/// Maximum time an unrenewed lease can gain from a leader change, regardless of its TTL.
const DRIFT_MAX: Duration = Duration::from_secs(30);

/// The leader's lease deadlines.
///
/// Not replicated: deadlines use the local monotonic clock, so each new leader rebuilds the queue.
#[derive(Debug, Default)]
pub struct ExpiryQueue {
    deadlines: BTreeSet<(Instant, LeaseId)>,
    timers: BTreeMap<LeaseId, Timer>,
}

#[derive(Debug)]
struct Timer {
    /// Copy of the replicated row.
    lease: Lease,
    deadline: Instant,
    /// A revoke may be in the log, so the lease can no longer be renewed.
    revoking: bool,
    /// An unapplied checkpoint may be in the log.
    in_flight: bool,
    /// Not renewed since this leader started its timers.
    idle: bool,
}

/// Controls how eagerly remaining TTLs are checkpointed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cadence {
    /// Normal operation: a lease that is renewed on time never causes a write.
    Steady,
    /// The leader is about to stop; its successor only sees what is checkpointed now.
    Final,
}

/// The outcome of a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The lease has its full TTL again.
    Renewed {
        ttl_secs: i64,
    },
    /// The lease has expired and cannot be renewed. The caller should wait for the pending revoke.
    Expired,
    NotFound,
}

impl ExpiryQueue {
    /// Rebuilds the timers on a new leader. The last renewal times are unknown, so each lease gets
    /// its checkpointed remaining TTL, plus `extension` to cover the leaderless period.
    pub fn promote(&mut self, leases: &[Lease], now: Instant, extension: Duration) {
        self.clear();
        let mut by_time: Vec<_> =
            leases.iter().map(|lease| (now + recorded_ttl(lease) + extension, lease)).collect();
        by_time.sort_by_key(|(deadline, lease)| (*deadline, lease.id));
        // Spread out leases that would expire together, to stay within the revoke rate.
        let mut window = now;
        let mut in_window = 0;
        for (deadline, lease) in by_time {
            if deadline >= window + Duration::from_secs(1) {
                window = deadline;
                in_window = 0;
            } else if in_window == EXPIRIES_PER_SECOND {
                window += Duration::from_secs(1);
                in_window = 0;
            }
            in_window += 1;
            self.set(*lease, deadline.max(window));
        }
        for timer in self.timers.values_mut() {
            timer.idle = true;
        }
    }

    /// Restarts the timers after a period in which renewals were impossible. Each lease gets the
    /// deadline that a new leader would set.
    pub fn resume(&mut self, now: Instant, extension: Duration) {
        let timers = std::mem::take(&mut self.timers);
        let leases: Vec<Lease> =
            timers.values().filter(|timer| !timer.revoking).map(|timer| timer.lease).collect();
        self.promote(&leases, now, extension);
        for (id, old) in timers {
            if old.revoking {
                self.set(old.lease, now);
                self.begin_revoke(id);
            }
            self.update(id, |timer| timer.in_flight = old.in_flight);
        }
    }

    /// Records that a revoke is about to be proposed. It may commit at any later time, even after
    /// this leader temporarily loses quorum.
    pub fn begin_revoke(&mut self, id: LeaseId) {
        self.update(id, |timer| timer.revoking = true);
    }

    /// Records that the revoke was rejected and is in no log, so a client that was unable to renew
    /// during the quorum loss can still do so.
    pub fn abort_revoke(&mut self, id: LeaseId) {
        self.update(id, |timer| timer.revoking = false);
    }

    /// Drops all timers, as on loss of leadership.
    pub fn clear(&mut self) {
        self.deadlines.clear();
        self.timers.clear();
    }

    /// Starts the timer of a lease that was just granted.
    pub fn grant(&mut self, lease: Lease, now: Instant) {
        self.set(lease, now + recorded_ttl(&lease));
    }

    /// Resets a lease to its full TTL. The renewal must not be acknowledged while the next leader
    /// would allow less; see [`ExpiryQueue::has_checkpoint`].
    pub fn renew(&mut self, id: LeaseId, now: Instant) -> Renewal {
        let Some(timer) = self.timers.get(&id) else { return Renewal::NotFound };
        if timer.revoking || timer.deadline <= now {
            return Renewal::Expired;
        }
        let lease = timer.lease;
        let in_flight = timer.in_flight;
        self.set(lease, now + seconds(lease.ttl_secs));
        self.update(id, |timer| timer.in_flight = in_flight);
        Renewal::Renewed { ttl_secs: lease.ttl_secs }
    }

    /// Records an applied checkpoint. The deadline is unchanged.
    pub fn on_checkpoint(&mut self, lease: Lease) {
        self.update(lease.id, |timer| (timer.lease, timer.in_flight) = (lease, false));
    }

    /// Records that a checkpoint restoring the full TTL has committed, with no later one proposed.
    pub fn clear_checkpoint(&mut self, id: LeaseId) {
        self.update(id, |timer| (timer.lease.remaining_secs, timer.in_flight) = (None, false));
    }

    /// Returns whether an applied or in-flight checkpoint may give the lease less than its full TTL
    /// on other members. A later checkpoint can reset it.
    pub fn has_checkpoint(&self, id: LeaseId) -> bool {
        let reduced = |timer: &Timer| timer.in_flight || timer.lease.remaining_secs.is_some();
        self.timers.get(&id).is_some_and(reduced)
    }

    /// Records that a checkpoint is about to be proposed.
    pub fn begin_checkpoint(&mut self, id: LeaseId) {
        self.update(id, |timer| timer.in_flight = true);
    }

    /// Records that the checkpoint was rejected and is in no log.
    pub fn abort_checkpoint(&mut self, id: LeaseId) {
        self.update(id, |timer| timer.in_flight = false);
    }

    /// Removes the timer of a lease.
    pub fn remove(&mut self, id: LeaseId) {
        if let Some(timer) = self.timers.remove(&id) {
            self.deadlines.remove(&(timer.deadline, id));
        }
    }

    /// Returns the expired leases, earliest first. They stay queued until the revoke is applied.
    pub fn due(&self, now: Instant) -> impl Iterator<Item = LeaseId> + '_ {
        self.deadlines.iter().take_while(move |(deadline, _)| *deadline <= now).map(|(_, id)| *id)
    }

    /// Returns the earliest deadline.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Returns all leases in expiry order.
    pub fn by_deadline(&self) -> impl Iterator<Item = LeaseId> + '_ {
        self.deadlines.iter().map(|(_, id)| *id)
    }

    /// Returns the remaining TTL, which is zero for an expired lease.
    pub fn remaining(&self, id: LeaseId, now: Instant) -> Option<Duration> {
        let timer = self.timers.get(&id)?;
        Some(timer.deadline.saturating_duration_since(now))
    }

    /// Returns the remaining TTL (rounded down) and the granted TTL in seconds, or `None` if the
    /// lease is unknown or expired.
    pub fn time_to_live(&self, id: LeaseId, now: Instant) -> Option<(i64, i64)> {
        let left = self.remaining(id, now).filter(|left| !left.is_zero())?;
        let left_secs = i64::try_from(left.as_secs()).unwrap_or(i64::MAX);
        Some((left_secs, self.timers.get(&id)?.lease.ttl_secs))
    }

    /// Returns the leases due for a checkpoint, each with its remaining TTL in seconds (rounded
    /// up), excluding the `extension` that the next leader will add.
    ///
    /// The next leader restarts each lease from its checkpoint, so an abandoned lease outlives its
    /// TTL by the time not yet checkpointed. A lease renewed under this leader is checkpointed once
    /// half of its recorded TTL has elapsed; clients renew after a third, so healthy leases never
    /// cause a write. A lease not renewed under this leader is checkpointed much sooner, or
    /// frequent leader changes would keep it alive forever.
    pub fn checkpoints(
        &self,
        now: Instant,
        cadence: Cadence,
        extension: Duration,
    ) -> impl Iterator<Item = (LeaseId, i64)> + '_ {
        self.timers.values().filter_map(move |timer| {
            let left = timer.deadline.saturating_duration_since(now);
            let recorded = recorded_ttl(&timer.lease);
            let max_drift = match (cadence, timer.idle) {
                (Cadence::Final, true) => DRIFT_MIN,
                (Cadence::Final, false) => recorded / 3,
                (Cadence::Steady, true) => (recorded / 10).clamp(DRIFT_MIN, DRIFT_MAX),
                (Cadence::Steady, false) => recorded / 2,
            };
            let left_secs = ceil_secs(left.saturating_sub(extension)).max(1);
            let is_due = recorded.saturating_sub(left) > max_drift
                && !left.is_zero()
                && seconds(left_secs) < recorded
                && !timer.in_flight
                && !timer.revoking;
            is_due.then_some((timer.lease.id, left_secs))
        })
    }

    /// Returns whether any checkpoint is due or in flight.
    pub fn checkpoints_pending(&self, now: Instant, cadence: Cadence, extension: Duration) -> bool {
        let in_flight = self.timers.values().any(|timer| timer.in_flight);
        in_flight || self.checkpoints(now, cadence, extension).next().is_some()
    }

    /// Modifies the timer of a lease, if it has one. `change` must not move the deadline.
    fn update(&mut self, id: LeaseId, change: impl FnOnce(&mut Timer)) {
        if let Some(timer) = self.timers.get_mut(&id) {
            change(timer);
        }
    }

    fn set(&mut self, lease: Lease, deadline: Instant) {
        self.remove(lease.id);
        self.deadlines.insert((deadline, lease.id));
        let timer = Timer { lease, deadline, revoking: false, in_flight: false, idle: false };
        self.timers.insert(lease.id, timer);
    }
}

/// Returns the remaining TTL recorded in the replicated table.
fn recorded_ttl(lease: &Lease) -> Duration {
    seconds(lease.remaining_secs.unwrap_or(lease.ttl_secs))
}

/// Rounds up to whole seconds.
fn ceil_secs(time: Duration) -> i64 {
    let whole = time.as_secs() + u64::from(time.subsec_nanos() > 0);
    i64::try_from(whole).unwrap_or(i64::MAX)
}

/// Converts to a `Duration`, clamped so that adding it to an `Instant` cannot overflow.
fn seconds(count: i64) -> Duration {
    Duration::from_secs(u64::try_from(count).unwrap_or(0)).min(super::TTL_MAX)
}

#[cfg(test)]
mod tests;
