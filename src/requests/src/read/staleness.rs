//! Staleness tracking for bounded reads, using only the local clock.
//!
//! A member that has applied the index returned by a read index round has every write acknowledged
//! before the round *began*. Each round is therefore stamped with the local monotonic time at which
//! the request was sent, never the time of the response. Once the index is applied, the local state
//! is no older than that stamp. Clocks of different members are never compared.
//!
//! Rounds come from linearizable reads, and from a background refresh that runs while there is
//! demand for bounded reads.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use orrery_concurrency::watch;
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until},
};

/// The maximum staleness of a read. At least one field is set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StalenessBound {
    /// The read sees every write acknowledged at least this long before it arrived.
    pub time: Option<Duration>,
    /// Maximum number of revisions behind the latest read index, which is at most `time` old.
    /// Without `time`, each read fetches a read index. Measured in log entries, which is
    /// conservative because an entry creates at most one revision.
    pub revisions: Option<u64>,
}

/// Rounds per period of the tightest bound. While the leader responds, the state is at most one
/// round trip plus one interval old, or two round trips if that is more. A bound of twice the round
/// trip is thus met without waiting, unless [`INTERVAL_MIN`] exceeds the round trip.
const ROUNDS_PER_BOUND: u32 = 4;

/// Minimum interval between rounds, however tight the bound: 40 rounds per second.
const INTERVAL_MIN: Duration = Duration::from_millis(25);

/// Maximum delay before a failed round is retried, since the leader may be back.
const RETRY_MAX: Duration = Duration::from_millis(500);

/// Refreshing continues this long after the last bounded read, or for twice its bound if longer.
const DEMAND_TTL: Duration = Duration::from_secs(10);

/// Maximum number of completed rounds retained. A member that has applied none of them is so far
/// behind that it does not matter which are dropped.
const ROUNDS_MAX: usize = 64;

/// A completed read index round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Round {
    sent: Instant,
    index: u64,
}

/// Tracks the staleness of the local state and schedules refresh rounds. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct StalenessTracker(Arc<Inner>);

#[derive(Default)]
struct Inner {
    state: Mutex<State>,
    /// Number of successful rounds.
    completed: watch::Sender<u64>,
    wake: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// Ascending in both `sent` and `index`, because superseded rounds are dropped. As of the last
    /// prune, only the first round may have been applied.
    rounds: VecDeque<Round>,
    last_start: Option<Instant>,
    failed: bool,
    demand: Demand,
}

/// The bounds that the background refresh must satisfy.
#[derive(Clone, Copy, Debug, Default)]
struct Demand {
    /// A bound that applies for the lifetime of the member.
    permanent: Option<Duration>,
    /// The tightest recently requested bound, and its expiry.
    recent: Option<(Duration, Instant)>,
}

impl Demand {
    fn request(&mut self, bound: Duration, now: Instant) {
        let is_tightest =
            self.recent.is_none_or(|(tightest, until)| bound <= tightest || now > until);
        if is_tightest {
            let ttl = DEMAND_TTL.max(bound.saturating_mul(2));
            // A bound that overflows the clock needs no refresh.
            self.recent = now.checked_add(ttl).map(|until| (bound, until));
        }
    }

    /// Returns the interval between rounds, or `None` if there is no demand.
    fn interval(&self, now: Instant) -> Option<Duration> {
        let recent = self.recent.filter(|(_, until)| now <= *until).map(|(bound, _)| bound);
        let tightest = self.permanent.into_iter().chain(recent).min()?;
        Some((tightest / ROUNDS_PER_BOUND).max(INTERVAL_MIN))
    }
}

impl State {
    /// Drops all applied rounds except the latest, which supersedes them.
    fn prune(&mut self, applied: u64) {
        while self.rounds.get(1).is_some_and(|second| second.index <= applied) {
            self.rounds.pop_front();
        }
    }

    fn record(&mut self, round: Round, applied: u64) {
        self.prune(applied);
        // Rounds overlap and may complete out of order.
        let supersedes = |this: &Round, other: &Round| {
            this.sent >= other.sent && (this.index <= other.index || this.index <= applied)
        };
        if self.rounds.iter().any(|other| supersedes(other, &round)) {
            return;
        }
        self.rounds.retain(|other| !supersedes(&round, other));
        let pos = self.rounds.partition_point(|other| other.sent < round.sent);
        self.rounds.insert(pos, round);
        if self.rounds.len() > ROUNDS_MAX {
            // Keep the first, which is applied next, and the last, which gives the current lag.
            self.rounds.remove(ROUNDS_MAX - 1);
        }
    }

    /// Returns the index that must be applied for a read at `arrived` to meet `bound`, or `None` if
    /// no completed round is recent enough.
    fn target(&self, bound: StalenessBound, arrived: Instant) -> Option<u64> {
        let newest = self.rounds.back()?;
        let min_index = bound.revisions.map_or(0, |lag| newest.index.saturating_sub(lag));
        let Some(time) = bound.time else {
            return (newest.sent >= arrived).then_some(min_index);
        };
        // If the subtraction underflows, every round is recent enough.
        let since = arrived.checked_sub(time);
        let is_recent = |round: &&Round| since.is_none_or(|since| round.sent >= since);
        let oldest = self.rounds.iter().find(is_recent)?;
        Some(oldest.index.max(min_index))
    }

    /// Returns when the next round is due, or `None` if there is no demand.
    fn due(&self, now: Instant) -> Option<Instant> {
        let interval = self.demand.interval(now)?;
        let interval = if self.failed { interval.min(RETRY_MAX) } else { interval };
        // A huge bound may overflow the clock.
        self.last_start.map_or(Some(now), |last_start| last_start.checked_add(interval))
    }
}

impl StalenessTracker {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().expect("lock poisoned")
    }

    /// Records the start of a round. Pass the returned time to [`Self::end`].
    pub(crate) fn begin(&self) -> Instant {
        let sent = Instant::now();
        self.state().last_start = Some(sent);
        sent
    }

    /// Records the result of the round started at `sent`. `read_index` is `None` if the round
    /// failed; `applied` is the local applied index.
    pub(crate) fn end(&self, sent: Instant, read_index: Option<u64>, applied: u64) {
        let mut state = self.state();
        state.failed = read_index.is_none();
        let Some(index) = read_index else { return };
        state.record(Round { sent: stamp(sent), index }, applied);
        drop(state);
        self.0.completed.send_modify(|completed| *completed += 1);
    }

    /// Returns a channel that changes whenever [`StalenessTracker::target`] may have changed.
    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.0.completed.subscribe()
    }

    /// Returns the index that must be applied for a read at `arrived` to meet `bound`, or `None` if
    /// no completed round is recent enough.
    pub(crate) fn target(&self, bound: StalenessBound, arrived: Instant) -> Option<u64> {
        self.state().target(bound, arrived)
    }

    /// Returns an upper bound on the staleness, at `arrived`, of the state at index `applied`.
    /// Returns `None` if no applied round is known.
    pub(crate) fn staleness(&self, applied: u64, arrived: Instant) -> Option<Duration> {
        let mut state = self.state();
        state.prune(applied);
        let latest = state.rounds.front().filter(|round| round.index <= applied)?;
        Some(arrived.saturating_duration_since(latest.sent))
    }

    /// Requests temporary refreshing, frequent enough to meet `bound`.
    pub(crate) fn request_refresh(&self, bound: Duration) {
        let now = Instant::now();
        self.change_demand(now, |demand| demand.request(bound, now));
    }

    /// Requests refreshing for the lifetime of the member.
    pub(crate) fn always_refresh(&self, bound: Duration) {
        self.change_demand(Instant::now(), |demand| {
            demand.permanent = demand.permanent.into_iter().chain([bound]).min();
        });
    }

    /// Updates the demand, and wakes the refresh loop only if its interval shrank.
    fn change_demand(&self, now: Instant, change: impl FnOnce(&mut Demand)) {
        let shrank = {
            let mut state = self.state();
            let before = state.demand.interval(now);
            change(&mut state.demand);
            let after = state.demand.interval(now);
            after.is_some_and(|after| before.is_none_or(|before| after < before))
        };
        if shrank {
            self.0.wake.notify_one();
        }
    }

    /// Waits until a refresh round is due. Rounds of linearizable reads count too, so this does not
    /// return while they are frequent enough.
    pub(crate) async fn wait_until_due(&self) {
        loop {
            let now = Instant::now();
            let due = self.state().due(now);
            if due.is_some_and(|due| due <= now) {
                return;
            }
            let timer = async {
                match due {
                    Some(due) => sleep_until(due).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                // Recheck: a read may have started a round, or the demand may have expired.
                () = timer => {}
                () = self.0.wake.notified() => {}
            }
        }
    }
}

/// Returns the timestamp of a round. A read index covers nothing after the leader issued it, and
/// only the send time is certain to be earlier than that.
fn stamp(sent: Instant) -> Instant {
    fail::fail_point!("freshness-stamped-late", |_| Instant::now());
    sent
}

#[cfg(test)]
mod tests;
