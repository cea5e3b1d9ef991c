//! Cluster-wide heartbeat interval and election timeout, derived from measured round-trip times
//! (RTT) or set by the operator.
//!
//! etcd recommends a heartbeat interval of 1 RTT between the two most distant voters, and an
//! election timeout of 10 RTTs. Every change costs a leader change, so values move in discrete
//! steps, and decrease only one step at a time and after a delay.
//!
//! One slow member must not lengthen the failovers of the others. The distance between voters is
//! therefore their lowest recent RTT. A higher RTT counts only if the leader's quorum has it.

use std::time::Duration;

use super::Rejection;
use orrery_proto::command as wire;
use orrery_types::Timing;

/// Heartbeat interval steps in milliseconds, from etcd's default to etcd's maximum. The election
/// timeout is 10 intervals.
const STEPS_MS: [u64; 7] = [100, 150, 250, 500, 1000, 2000, 5000];

const HEARTBEATS_IN_ELECTION: u32 = 10;

/// etcd's defaults, used when nothing is configured or measured.
pub const TIMING_DEFAULT: Timing =
    Timing { heartbeat: Duration::from_millis(100), election: Duration::from_secs(1) };

/// How long the RTT must stay lower before the timing is decreased.
const COOLDOWN: Duration = Duration::from_mins(10);

/// The same if the timing is more than twice what the RTT needs. That is the end of a fault, not
/// jitter around a step.
const FAULT_COOLDOWN: Duration = Duration::from_secs(10);

/// etcd's bounds.
const HEARTBEATS_IN_ELECTION_MIN: u32 = 5;
const ELECTION_MAX: Duration = Duration::from_secs(50);

/// The replicated election timing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterTiming {
    /// Sequence number, starting at 1. Of two concurrent updates, only the first applies.
    pub version: u64,
    pub timing: Timing,
}

/// A voter's input to the timing decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimingInput {
    /// The voter's configured timing; `None` if it uses the measured RTT.
    pub configured: Option<Timing>,
    /// The lowest recent RTT to its most distant voter, if known.
    pub rtt: Option<Duration>,
}

/// The recommended timing change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retune {
    Keep,
    Increase(Timing),
    /// Takes effect once the recommendation has been stable for the given duration.
    Decrease(Timing, Duration),
}

impl ClusterTiming {
    pub fn to_wire(self) -> wire::Timing {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        wire::Timing {
            version: self.version,
            heartbeat_ms: millis(self.timing.heartbeat),
            election_ms: millis(self.timing.election),
        }
    }

    /// Returns `None` if the values are out of bounds.
    pub fn from_wire(message: &wire::Timing) -> Option<ClusterTiming> {
        let heartbeat = Duration::from_millis(message.heartbeat_ms);
        let election = Duration::from_millis(message.election_ms);
        let min = heartbeat.checked_mul(HEARTBEATS_IN_ELECTION_MIN)?;
        let is_valid = !heartbeat.is_zero() && (min..=ELECTION_MAX).contains(&election);
        let timing = Timing { heartbeat, election };
        is_valid.then_some(ClusterTiming { version: message.version, timing })
    }

    /// # Errors
    /// Fails if `current` has the same or a later version.
    pub fn check_newer(self, current: Option<ClusterTiming>) -> Result<(), Rejection> {
        // Gaps are allowed, so that a member that missed an update accepts the next.
        let is_newer = self.version > current.map_or(0, |current| current.version);
        if is_newer { Ok(()) } else { Err(Rejection::TimingChanged) }
    }
}

/// Recommends a change to the `current` timing. A `None` report is an unresponsive voter.
/// `quorum_rtt` is the current RTT from the leader to its nearest quorum.
///
/// The longest timing that any voter requires wins, regardless of the leader, so that differing
/// flags do not change the timing on every leader change.
pub fn recommend_timing(
    current: Timing,
    reports: &[Option<TimingInput>],
    quorum_rtt: Option<Duration>,
) -> Retune {
    let received = || reports.iter().flatten();
    let mut distances: Vec<Duration> = received().filter_map(|report| report.rtt).collect();
    distances.sort_unstable();
    // Both ends measure the longest link. One that started during a fault overestimates it.
    let distance = distances.get(distances.len().saturating_sub(2)).copied();
    let rtt = distance.max(quorum_rtt);
    let measured = rtt.map_or(current, |longest| timing_for_rtt(current, longest));
    let target = received().map(|report| report.configured.unwrap_or(measured));
    let Some(target) = target.max_by_key(|target| rank(*target)) else { return Retune::Keep };
    if rank(target) > rank(current) {
        return Retune::Increase(target);
    }
    // An unresponsive voter may be the one that requires the current timing.
    if rank(target) == rank(current) || reports.iter().any(Option::is_none) {
        return Retune::Keep;
    }
    let is_measured = received().any(|report| report.configured.is_none());
    let is_complete = distances.len() == reports.len();
    let delay = if !is_measured {
        Duration::ZERO
    } else if is_complete && target.election * 2 < current.election {
        FAULT_COOLDOWN
    } else {
        COOLDOWN
    };
    Retune::Decrease(limit_decrease(current, target), delay)
}

/// Returns the timing for `rtt`, preferring the current timing if it fits.
fn timing_for_rtt(current: Timing, rtt: Duration) -> Timing {
    let fits = |heartbeat: Duration| rtt <= heartbeat;
    let with_margin = |heartbeat: Duration| rtt * 5 / 4 <= heartbeat;
    let step = |fits: &dyn Fn(Duration) -> bool| {
        let steps = STEPS_MS.map(Duration::from_millis);
        let heartbeat = steps.into_iter().find(|step| fits(*step));
        let heartbeat = heartbeat.unwrap_or(steps[STEPS_MS.len() - 1]);
        Timing { heartbeat, election: heartbeat * HEARTBEATS_IN_ELECTION }
    };
    let min = step(&fits);
    let padded = step(&with_margin);
    if rank(min) > rank(current) {
        min
    } else if rank(padded) < rank(current) {
        padded
    } else {
        current
    }
}

/// Limits a decrease, so that a leader still on the old values sends heartbeats often enough for
/// members already on the new ones.
fn limit_decrease(current: Timing, target: Timing) -> Timing {
    Timing {
        heartbeat: target.heartbeat.max(current.heartbeat * 2 / 5),
        election: target.election.max(current.election * 2 / 5),
    }
}

fn rank(timing: Timing) -> (Duration, Duration) {
    (timing.election, timing.heartbeat)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timing(heartbeat_ms: u64) -> Timing {
        let heartbeat = Duration::from_millis(heartbeat_ms);
        Timing { heartbeat, election: heartbeat * 10 }
    }

    /// One voter per word: `20` measured an RTT of 20 ms, `=250` has that heartbeat interval
    /// configured, `-` has no measurement, `?` is unresponsive.
    #[track_caller]
    fn check(current_ms: u64, voters: &str, expected: Retune) {
        let report = |word: &str| {
            let configured = word.strip_prefix('=').map(|ms| timing(ms.parse().unwrap()));
            let rtt = word.parse().ok().map(Duration::from_millis);
            (word != "?").then_some(TimingInput { configured, rtt })
        };
        let reports: Vec<_> = voters.split(' ').map(report).collect();
        let actual = recommend_timing(timing(current_ms), &reports, None);
        assert_eq!(actual, expected, "{current_ms} ms with {voters}");
    }

    fn longer(heartbeat_ms: u64) -> Retune {
        Retune::Increase(timing(heartbeat_ms))
    }

    fn shorter(heartbeat_ms: u64) -> Retune {
        Retune::Decrease(timing(heartbeat_ms), COOLDOWN)
    }

    #[test]
    fn low_rtt_keeps_etcd_defaults() {
        check(100, "1 1 1", Retune::Keep);
        check(100, "- - -", Retune::Keep);
        check(100, "40 60 99", Retune::Keep);
        check(100, "? ? 1", Retune::Keep);
        check(100, "1", Retune::Keep);
    }

    #[test]
    fn uses_largest_rtt() {
        check(100, "158 226 226", longer(250));
        check(100, "226 ? ?", longer(250));
        check(100, "101 101 1", longer(150));
        check(150, "250 250 1", longer(250));
        check(1000, "9000 9000 1", longer(5000));
        check(5000, "9000 9000 1", Retune::Keep);
    }

    #[test]
    fn slow_member_counts_only_if_quorum_needs_it() {
        check(100, "600 1 1", Retune::Keep);
        let near = Some(TimingInput { configured: None, rtt: Some(Duration::from_millis(1)) });
        let slow_quorum = Some(Duration::from_millis(600));
        assert_eq!(recommend_timing(timing(100), &[near, near, None], slow_quorum), longer(1000));
    }

    #[test]
    fn decrease_is_gradual_and_needs_margin_and_all_reports() {
        check(250, "130 130 1", Retune::Keep);
        check(250, "119 119 1", shorter(150));
        check(250, "119 ? 1", Retune::Keep);
        check(250, "- - -", Retune::Keep);
        check(1000, "1 1 1", Retune::Decrease(timing(400), FAULT_COOLDOWN));
        check(400, "1 1 1", Retune::Decrease(timing(160), FAULT_COOLDOWN));
        check(160, "1 1 1", shorter(100));
    }

    #[test]
    fn longest_configured_timing_wins() {
        check(100, "=250 1 1", longer(250));
        check(250, "=250 1 1", Retune::Keep);
        check(250, "=100 =100 =100", Retune::Decrease(timing(100), Duration::ZERO));
        check(100, "=50 =50 =50", Retune::Decrease(timing(50), Duration::ZERO));
        check(100, "=50 1 1", Retune::Keep);
        check(50, "=50 1 1", longer(100));
        check(50, "=50 - -", Retune::Keep);
        check(250, "=50 =50 =50", Retune::Decrease(timing(100), Duration::ZERO));
    }

    #[test]
    fn rejects_out_of_bounds_timing() {
        #[track_caller]
        fn check(heartbeat_ms: u64, election_ms: u64, is_valid: bool) {
            let message = wire::Timing { version: 3, heartbeat_ms, election_ms };
            let parsed = ClusterTiming::from_wire(&message);
            assert_eq!(parsed.is_some(), is_valid, "{message:?}");
            assert!(parsed.is_none_or(|parsed| parsed.to_wire() == message));
        }
        check(100, 1000, true);
        check(100, 500, true);
        check(100, 499, false);
        check(0, 1000, false);
        check(5000, 50_000, true);
        check(5000, 50_001, false);
        check(u64::MAX, u64::MAX, false);
    }

    #[test]
    fn rejects_stale_timing_version() {
        let update = |version| ClusterTiming { version, timing: timing(100) };
        assert_eq!(update(1).check_newer(None), Ok(()));
        assert_eq!(update(1).check_newer(Some(update(1))), Err(Rejection::TimingChanged));
        assert_eq!(update(2).check_newer(Some(update(1))), Ok(()));
        assert_eq!(update(3).check_newer(Some(update(1))), Ok(()));
    }
}
