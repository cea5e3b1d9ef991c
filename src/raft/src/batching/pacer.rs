//! Decides how long the leader holds a proposal, so that it shares an append with later ones.
//!
//! An append costs each member a message, an fsync and several context switches, which is several
//! times the cost of one more entry. The pacer therefore keeps an interval between appends, but
//! only where they compete for CPU time. The interval follows their *processing time*: the latency
//! that neither the disk nor the network explains. It is zero unless at least one more proposal
//! arrives in that time, so a fast or lightly loaded cluster holds nothing.
//!
//! A batch leaves early once it is large, or has as many proposals as have been uncommitted at
//! once since the previous one left. Clients that wait for each response can send no more than
//! that. A single such client has only one, and so is not held.

use std::time::Duration;

use tokio::time::Instant;

/// The interval is this many processing times for each proposal that arrives in one of them.
const FACTOR_PER_ARRIVAL: f64 = 3.0;

/// Limits of the interval, in processing times and in absolute terms.
const FACTOR_MAX: f64 = 6.0;
const INTERVAL_MAX: Duration = Duration::from_millis(10);

/// Proposals that must be uncommitted at once before one is held. A single client can account for
/// two, because the pacer learns of a commit a little later than the follower that responds.
const CONCURRENCY_MIN: usize = 3;

/// Proposals at which a batch is not held: their own cost outweighs that of the append.
const FULL_COUNT: usize = 64;

/// Bytes at which a batch is not held: copying and writing them outweighs the fixed cost.
const FULL_BYTES: usize = 256 << 10;

/// The resolution of tokio's timers. A shorter interval is not kept.
const INTERVAL_MIN: Duration = Duration::from_millis(1);

/// Limit of one sample of either average, in seconds, so that a pause is soon forgotten.
const SAMPLE_MAX: f64 = 0.02;

/// Number of samples over which the averages are taken.
const SAMPLES: usize = 32;

/// The load and the latency of recent proposals.
#[derive(Debug)]
pub(super) struct Pacer {
    /// Average seconds between two proposals.
    gap: f64,
    /// Average processing time in seconds. Noise can make it negative.
    processing: f64,
    last_arrival: Option<Instant>,
    last_submission: Option<Instant>,
    /// Proposals that are submitted and not yet applied.
    in_flight: usize,
    /// Entries that are committed and not yet applied. Followers may have responded to them.
    unapplied: usize,
    /// The most proposals that were uncommitted at once since the last submission.
    peak: usize,
}

impl Default for Pacer {
    fn default() -> Pacer {
        Pacer {
            gap: SAMPLE_MAX,
            processing: 0.0,
            last_arrival: None,
            last_submission: None,
            in_flight: 0,
            unapplied: 0,
            peak: 0,
        }
    }
}

impl Pacer {
    /// Records that `count` proposals have arrived together.
    pub(super) fn record_arrival(&mut self, count: usize, now: Instant) {
        let Some(last) = self.last_arrival.replace(now) else { return };
        let elapsed = (now - last).as_secs_f64().min(SAMPLE_MAX);
        self.gap += (elapsed - count.min(SAMPLES) as f64 * self.gap) / SAMPLES as f64;
    }

    /// Records how many entries the leader's apply is behind its commit index.
    pub(super) fn record_unapplied(&mut self, count: usize) {
        self.unapplied = count;
    }

    /// Returns until when to hold the `count` waiting proposals, which have `bytes` in total, or
    /// `None` to submit them now.
    pub(super) fn hold_until(
        &mut self,
        count: usize,
        bytes: usize,
        now: Instant,
    ) -> Option<Instant> {
        self.peak = self.peak.max(self.uncommitted() + count);
        let due = self.last_submission? + self.interval();
        let expects_more = self.peak >= CONCURRENCY_MIN && count < self.peak;
        (due > now && expects_more && !is_full(count, bytes)).then_some(due)
    }

    /// Records the submission of a batch. Returns whether [`Pacer::record_latency`] needs it: a
    /// lone proposal is not worth the measurement, and a full batch takes longer than most.
    pub(super) fn record_submission(&mut self, count: usize, bytes: usize, now: Instant) -> bool {
        self.last_submission = Some(now);
        self.peak = self.uncommitted() + count;
        self.in_flight += count;
        self.in_flight > 1 && !is_full(count, bytes)
    }

    /// Records that the outcomes of a batch are known, or no longer awaited.
    pub(super) fn record_completion(&mut self, count: usize) {
        self.in_flight -= count;
    }

    /// Records the time from a batch's submission until it was applied, of which the disk and the
    /// network explain `waiting`. `None` ends all holding at once.
    pub(super) fn record_latency(&mut self, latency: Duration, waiting: Option<Duration>) {
        let Some(waiting) = waiting else {
            self.processing = 0.0;
            return;
        };
        let sample = (latency.as_secs_f64() - waiting.as_secs_f64()).clamp(-SAMPLE_MAX, SAMPLE_MAX);
        self.processing += (sample - self.processing) / SAMPLES as f64;
    }

    fn uncommitted(&self) -> usize {
        self.in_flight.saturating_sub(self.unapplied)
    }

    /// Returns the time to keep between two submissions.
    fn interval(&self) -> Duration {
        fail::fail_point!("batch-interval-ms", |millis| {
            Duration::from_millis(millis.and_then(|text| text.parse().ok()).unwrap_or(0))
        });
        let arrivals = self.processing / self.gap.max(f64::MIN_POSITIVE);
        if arrivals < 1.0 {
            return Duration::ZERO;
        }
        let seconds = self.processing * (arrivals * FACTOR_PER_ARRIVAL).min(FACTOR_MAX);
        let interval = Duration::from_secs_f64(seconds).min(INTERVAL_MAX);
        if interval < INTERVAL_MIN { Duration::ZERO } else { interval }
    }
}

fn is_full(count: usize, bytes: usize) -> bool {
    count >= FULL_COUNT || bytes >= FULL_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Returns a pacer that has seen proposals at `rate` per second, whose batches took `latency`,
    /// of which they waited for `waiting`. It has just submitted `in_flight` proposals.
    fn loaded(
        rate: u32,
        latency: Duration,
        waiting: Duration,
        in_flight: usize,
    ) -> (Pacer, Instant) {
        let (mut pacer, mut now) = (Pacer::default(), Instant::now());
        for _ in 0..1000 {
            now += Duration::from_secs(1) / rate;
            pacer.record_arrival(1, now);
            pacer.record_latency(latency, Some(waiting));
        }
        pacer.record_submission(in_flight, 0, now);
        (pacer, now)
    }

    #[test]
    fn interval_grows_with_load_and_processing_time() {
        let micros = |rate, processing_us| {
            let processing = Duration::from_micros(processing_us);
            let (pacer, _) = loaded(rate, processing + MS, MS, 0);
            (pacer.interval().as_secs_f64() * 1e6).round()
        };
        assert_eq!([100, 900].map(|rate| micros(rate, 1000)), [0.0; 2], "light load");
        assert_eq!([1250, 2000, 50_000].map(|rate| micros(rate, 1000)), [3750.0, 6000.0, 6000.0]);
        assert_eq!(micros(50_000, 100), 0.0, "below the resolution of the timer");
        assert_eq!(micros(2000, 60_000_000), 10_000.0);
    }

    #[test]
    fn slow_disks_and_networks_cause_no_interval() {
        assert_eq!(loaded(5000, 200 * MS, 200 * MS, 0).0.interval(), Duration::ZERO);
    }

    #[test]
    fn one_batch_without_a_waiting_time_ends_the_interval() {
        let (mut pacer, _) = loaded(5000, 20 * MS, MS, 0);
        assert_eq!(pacer.interval(), INTERVAL_MAX);
        pacer.record_latency(20 * MS, None);
        assert_eq!(pacer.interval(), Duration::ZERO);
    }

    #[test]
    fn holds_until_due_or_full() {
        let (mut pacer, now) = loaded(2000, 20 * MS, MS, 100);
        let due = now + INTERVAL_MAX;
        assert_eq!(pacer.hold_until(1, 100, now + MS), Some(due));
        assert_eq!(pacer.hold_until(FULL_COUNT - 1, FULL_BYTES - 1, now + MS), Some(due));
        assert_eq!(pacer.hold_until(FULL_COUNT, 100, now + MS), None);
        assert_eq!(pacer.hold_until(1, FULL_BYTES, now + MS), None);
        assert_eq!(pacer.hold_until(1, 100, due), None);
    }

    #[test]
    fn releases_batch_once_all_waiting_clients_have_returned() {
        let (mut pacer, now) = loaded(2000, 20 * MS, MS, 3);
        assert!(pacer.hold_until(2, 0, now).is_some());
        pacer.record_completion(3);
        assert_eq!(
            [3, 4, 5].map(|count| pacer.hold_until(count, 0, now).is_some()),
            [true, true, false]
        );
    }

    /// A follower may respond, and get the next request, before the leader has applied the first.
    #[test]
    fn never_holds_proposals_of_a_single_client() {
        let (mut pacer, now) = loaded(2000, 20 * MS, MS, 1);
        for _ in 0..10 {
            assert_eq!(pacer.hold_until(1, 0, now), None);
            pacer.record_submission(1, 0, now);
            pacer.record_completion(1);
        }
        pacer.record_completion(1);
        assert_eq!(pacer.hold_until(1, 0, now), None);
    }

    #[test]
    fn never_holds_a_single_client_while_the_leader_applies_slowly() {
        let (mut pacer, now) = loaded(2000, 20 * MS, MS, 1);
        for unapplied in 1..=10 {
            pacer.record_unapplied(unapplied);
            assert_eq!(pacer.hold_until(1, 0, now), None, "{unapplied}");
            pacer.record_submission(1, 0, now);
        }
        pacer.record_completion(11);
        pacer.record_unapplied(0);
        assert_eq!(pacer.hold_until(1, 0, now), None);
    }

    #[test]
    fn stops_holding_after_an_idle_period() {
        let (mut pacer, mut now) = loaded(2000, 2 * MS, MS, 0);
        for _ in 0..2 {
            now += Duration::from_secs(60);
            pacer.record_arrival(1, now);
        }
        assert_eq!(pacer.interval(), Duration::ZERO);
    }
}
