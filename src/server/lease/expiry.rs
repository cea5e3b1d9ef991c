//! The leader's timers.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use super::Lease;
use base::types::LeaseId;

/// Leases that a new leader lets expire within one second. Three quarters of the thousand that it
/// can revoke in that time, so that leases granted later do not expire late.
const EXPIRIES_PER_SECOND: usize = 750;

/// Rows have whole seconds: a smaller difference is not worth a checkpoint.
const UNTOLD_MIN: Duration = Duration::from_secs(1);

/// What a lease that nobody renews may gain by a change of leader, however long it was granted for.
const UNTOLD_MAX: Duration = Duration::from_secs(30);

/// When each lease expires, as seen by this leader.
///
/// Not replicated: deadlines are in this machine's monotonic time, so a new leader builds its own.
#[derive(Debug, Default)]
pub struct ExpiryQueue {
    deadlines: BTreeSet<(Instant, LeaseId)>,
    timers: BTreeMap<LeaseId, Timer>,
}

#[derive(Debug)]
struct Timer {
    /// As in its row.
    lease: Lease,
    deadline: Instant,
    /// Its revocation may be in the log: it can no longer be saved.
    revoking: bool,
    /// A checkpoint that is not in its row yet may be in the log.
    telling: bool,
    /// It has not been renewed since this leader began to count.
    idle: bool,
}

/// When other members are told that a lease has less time left than they know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// Seldom: a lease that is renewed in time never causes a write.
    Steady,
    /// This leader is about to stop: the next one knows only what it is told now.
    Last,
}

/// How an attempt to renew a lease went.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// It has its full time again.
    Renewed {
        ttl_secs: i64,
    },
    /// It has expired, and its revocation is on the way: wait for that, it cannot be saved.
    Expired,
    Unknown,
}

impl ExpiryQueue {
    /// Starts over with the leases that a new leader finds. It cannot know when they were last
    /// renewed, so each gets the time left at its last checkpoint, plus `extension` for the time
    /// without a leader.
    pub fn promote(&mut self, leases: &[Lease], now: Instant, extension: Duration) {
        self.clear();
        let mut by_time: Vec<_> =
            leases.iter().map(|lease| (now + time_left(lease) + extension, lease)).collect();
        by_time.sort_by_key(|(deadline, lease)| (*deadline, lease.id));
        // Leases that would expire together are spread over the seconds that revoking them takes.
        let mut window = now;
        let mut in_window = 0;
        for (deadline, lease) in by_time {
            if deadline >= window + Duration::from_secs(1) {
                (window, in_window) = (deadline, 0);
            } else if in_window == EXPIRIES_PER_SECOND {
                (window, in_window) = (window + Duration::from_secs(1), 0);
            }
            in_window += 1;
            self.set(*lease, deadline.max(window));
        }
        self.timers.values_mut().for_each(|timer| timer.idle = true);
    }

    /// Starts over with the current leases: none could be renewed for a while, so each gets what a
    /// new leader would give it.
    pub fn resume(&mut self, now: Instant, extension: Duration) {
        let timers = std::mem::take(&mut self.timers);
        let leases: Vec<Lease> =
            timers.values().filter(|timer| !timer.revoking).map(|timer| timer.lease).collect();
        self.promote(&leases, now, extension);
        for (id, before) in timers {
            if before.revoking {
                self.set(before.lease, now);
                self.revoking(id);
            }
            if let Some(timer) = self.timers.get_mut(&id) {
                timer.telling = before.telling;
            }
        }
    }

    /// The revocation of a lease is about to be proposed. It may be committed at any time from then
    /// on, even after this leader was cut off from its quorum for a while.
    pub fn revoking(&mut self, id: LeaseId) {
        if let Some(timer) = self.timers.get_mut(&id) {
            timer.revoking = true;
        }
    }

    /// The revocation of a lease was refused, and is in no log: a client that could not renew it
    /// while this leader had no quorum still can.
    pub fn spared(&mut self, id: LeaseId) {
        if let Some(timer) = self.timers.get_mut(&id) {
            timer.revoking = false;
        }
    }

    /// Leadership is lost: the new leader keeps the time now.
    pub fn clear(&mut self) {
        self.deadlines.clear();
        self.timers.clear();
    }

    /// Starts the timer of a lease that was just granted.
    pub fn grant(&mut self, lease: Lease, now: Instant) {
        self.set(lease, now + time_left(&lease));
    }

    /// Gives a lease its full time again. No client may be promised that time while the next leader
    /// would give it less: see [`ExpiryQueue::is_short`].
    pub fn renew(&mut self, id: LeaseId, now: Instant) -> Renewal {
        let Some(timer) = self.timers.get(&id) else { return Renewal::Unknown };
        if timer.revoking || timer.deadline <= now {
            return Renewal::Expired;
        }
        let (lease, telling) = (timer.lease, timer.telling);
        self.set(lease, now + seconds(lease.ttl_secs));
        if let Some(timer) = self.timers.get_mut(&id) {
            timer.telling = telling;
        }
        Renewal::Renewed { ttl_secs: lease.ttl_secs }
    }

    /// A checkpoint was applied. It records what the other members know; the timer runs on.
    pub fn checkpointed(&mut self, lease: Lease) {
        if let Some(timer) = self.timers.get_mut(&lease.id) {
            (timer.lease, timer.telling) = (lease, false);
        }
    }

    /// A checkpoint that gives a lease its full time is committed, and no later one is proposed.
    pub fn full_time_committed(&mut self, id: LeaseId) {
        if let Some(timer) = self.timers.get_mut(&id) {
            (timer.lease.remaining_secs, timer.telling) = (None, false);
        }
    }

    /// Whether other members may believe that less than the full time is left, or may come to
    /// believe it by a checkpoint on its way. A later checkpoint corrects that.
    pub fn is_short(&self, id: LeaseId) -> bool {
        let short = |timer: &Timer| timer.telling || timer.lease.remaining_secs.is_some();
        self.timers.get(&id).is_some_and(short)
    }

    /// A checkpoint of a lease is about to be proposed.
    pub fn telling(&mut self, id: LeaseId) {
        if let Some(timer) = self.timers.get_mut(&id) {
            timer.telling = true;
        }
    }

    /// The checkpoint of a lease was refused, and is in no log.
    pub fn untold(&mut self, id: LeaseId) {
        if let Some(timer) = self.timers.get_mut(&id) {
            timer.telling = false;
        }
    }

    /// The lease was revoked.
    pub fn forget(&mut self, id: LeaseId) {
        if let Some(timer) = self.timers.remove(&id) {
            self.deadlines.remove(&(timer.deadline, id));
        }
    }

    /// Leases to revoke, earliest first. They stay queued until the revocation has been applied.
    pub fn due(&self, now: Instant) -> impl Iterator<Item = LeaseId> + '_ {
        self.deadlines.iter().take_while(move |(deadline, _)| *deadline <= now).map(|(_, id)| *id)
    }

    /// When the next lease runs out.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// All leases, the next to expire first.
    pub fn by_deadline(&self) -> impl Iterator<Item = LeaseId> + '_ {
        self.deadlines.iter().map(|(_, id)| *id)
    }

    /// The time left; zero if the lease has expired.
    pub fn remaining(&self, id: LeaseId, now: Instant) -> Option<Duration> {
        let timer = self.timers.get(&id)?;
        Some(timer.deadline.saturating_duration_since(now))
    }

    /// Seconds left, rounded down, and seconds granted; `None` for an expired lease, too.
    pub fn time_to_live(&self, id: LeaseId, now: Instant) -> Option<(i64, i64)> {
        let left = self.remaining(id, now).filter(|left| !left.is_zero())?;
        let left_secs = i64::try_from(left.as_secs()).unwrap_or(i64::MAX);
        Some((left_secs, self.timers.get(&id)?.lease.ttl_secs))
    }

    /// Leases with the seconds that the other members should be told, rounded up: the time left
    /// without the `extension` that the next leader will give to each.
    ///
    /// The next leader gives each lease the time in its row, so a lease whose holder is gone
    /// outlives its time by what no member was told. For a lease that was renewed under this
    /// leader, the others are told when half of its time is lost: clients renew after a third, so
    /// theirs never cause a write. For one that has not been renewed since this leader began, they
    /// are told much sooner: otherwise leaders that follow each other quickly would keep it
    /// forever.
    pub fn checkpoints(
        &self,
        now: Instant,
        (pace, extension): (Pace, Duration),
    ) -> impl Iterator<Item = (LeaseId, i64)> + '_ {
        self.timers.values().filter_map(move |timer| {
            let left = timer.deadline.saturating_duration_since(now);
            let known = time_left(&timer.lease);
            let untold = match (pace, timer.idle) {
                (Pace::Last, true) => UNTOLD_MIN,
                (Pace::Last, false) => known / 3,
                (Pace::Steady, true) => (known / 10).clamp(UNTOLD_MIN, UNTOLD_MAX),
                (Pace::Steady, false) => known / 2,
            };
            let left_secs = seconds_begun(left.saturating_sub(extension)).max(1);
            let worth_telling = known.saturating_sub(left) > untold
                && !left.is_zero()
                && seconds(left_secs) < known
                && !timer.telling
                && !timer.revoking;
            worth_telling.then_some((timer.lease.id, left_secs))
        })
    }

    /// Whether there is something to tell other members, or a checkpoint is on its way.
    pub fn has_news(&self, now: Instant, pace: (Pace, Duration)) -> bool {
        let telling = self.timers.values().any(|timer| timer.telling);
        telling || self.checkpoints(now, pace).next().is_some()
    }

    fn set(&mut self, lease: Lease, deadline: Instant) {
        self.forget(lease.id);
        self.deadlines.insert((deadline, lease.id));
        let timer = Timer { lease, deadline, revoking: false, telling: false, idle: false };
        self.timers.insert(lease.id, timer);
    }
}

/// The time left according to the replicated table.
fn time_left(lease: &Lease) -> Duration {
    seconds(lease.remaining_secs.unwrap_or(lease.ttl_secs))
}

/// Whole seconds, rounded up.
fn seconds_begun(time: Duration) -> i64 {
    let whole = time.as_secs() + u64::from(time.subsec_nanos() > 0);
    i64::try_from(whole).unwrap_or(i64::MAX)
}

/// Limited, so that adding it to an instant cannot overflow.
fn seconds(count: i64) -> Duration {
    Duration::from_secs(u64::try_from(count).unwrap_or(0)).min(super::TTL_MAX)
}

#[cfg(test)]
mod tests;
