//! Cluster-wide heartbeat interval and election timeout, derived from measured round-trip times
//! (RTT) or set by the operator.
//!
//! etcd recommends a heartbeat interval of 1 RTT between the two most distant voters, and an
//! election timeout of 10 RTTs. Every change costs a leader change, so values move in discrete
//! steps, and decrease only one step at a time and after a delay.

use std::time::Duration;

use super::Rejection;
use base::{proto::command as wire, types::Timing};

/// Heartbeat interval steps in milliseconds, from etcd's default to etcd's maximum. The election
/// timeout is 10 intervals.
const STEPS_MS: [u64; 7] = [100, 150, 250, 500, 1000, 2000, 5000];

const HEARTBEATS_IN_ELECTION: u32 = 10;

/// etcd's defaults, used when nothing is configured or measured.
pub const TIMING_DEFAULT: Timing =
    Timing { heartbeat: Duration::from_millis(100), election: Duration::from_secs(1) };

/// How long the RTT must stay lower before the timing is decreased.
const CALM: Duration = Duration::from_mins(10);

/// etcd's bounds.
const HEARTBEATS_IN_ELECTION_MIN: u32 = 5;
const ELECTION_MAX: Duration = Duration::from_secs(50);

/// The replicated election timing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Agreed {
    /// Sequence number, starting at 1. Of two concurrent updates, only the first applies.
    pub version: u64,
    pub timing: Timing,
}

/// A voter's input to the timing decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Opinion {
    /// The voter's configured timing; `None` if it uses the measured RTT.
    pub wanted: Option<Timing>,
    /// RTT to its most distant voter, if known.
    pub round_trip: Option<Duration>,
}

/// The recommended timing change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Stay,
    Longer(Timing),
    /// Takes effect once the recommendation has been stable for the given duration.
    Shorter(Timing, Duration),
}

impl Agreed {
    pub fn to_wire(self) -> wire::Timing {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        wire::Timing {
            version: self.version,
            heartbeat_ms: millis(self.timing.heartbeat),
            election_ms: millis(self.timing.election),
        }
    }

    /// Returns `None` if the values are out of bounds.
    pub fn from_wire(message: &wire::Timing) -> Option<Agreed> {
        let heartbeat = Duration::from_millis(message.heartbeat_ms);
        let election = Duration::from_millis(message.election_ms);
        let least = heartbeat.checked_mul(HEARTBEATS_IN_ELECTION_MIN)?;
        let is_possible = !heartbeat.is_zero() && (least..=ELECTION_MAX).contains(&election);
        let timing = Timing { heartbeat, election };
        is_possible.then_some(Agreed { version: message.version, timing })
    }

    /// # Errors
    /// Fails if `current` has the same or a later version.
    pub fn check_follows(self, before: Option<Agreed>) -> Result<(), Rejection> {
        // Gaps are allowed, so that a member that missed an update accepts the next.
        let is_newer = self.version > before.map_or(0, |before| before.version);
        if is_newer { Ok(()) } else { Err(Rejection::TimingChanged) }
    }
}

/// Recommends a change to the `current` timing. A `None` report is an unresponsive voter.
///
/// The longest timing that any voter requires wins, regardless of the leader, so that differing
/// flags do not change the timing on every leader change.
pub fn judge(now: Timing, opinions: &[Option<Opinion>]) -> Verdict {
    let known = || opinions.iter().flatten();
    let round_trip = known().filter_map(|opinion| opinion.round_trip).max();
    let measured = round_trip.map_or(now, |longest| fitting(now, longest));
    let wanted = known().map(|opinion| opinion.wanted.unwrap_or(measured));
    let Some(wanted) = wanted.max_by_key(|wanted| length(*wanted)) else { return Verdict::Stay };
    if length(wanted) > length(now) {
        return Verdict::Longer(wanted);
    }
    // An unresponsive voter may be the one that requires the current timing.
    if length(wanted) == length(now) || opinions.iter().any(Option::is_none) {
        return Verdict::Stay;
    }
    let is_measured = known().any(|opinion| opinion.wanted.is_none());
    Verdict::Shorter(at_most_one_step(now, wanted), if is_measured { CALM } else { Duration::ZERO })
}

/// Returns the timing for `rtt`, preferring the current timing if it fits.
fn fitting(now: Timing, round_trip: Duration) -> Timing {
    let fits = |heartbeat: Duration| round_trip <= heartbeat;
    let with_room = |heartbeat: Duration| round_trip * 5 / 4 <= heartbeat;
    let step = |fits: &dyn Fn(Duration) -> bool| {
        let steps = STEPS_MS.map(Duration::from_millis);
        let heartbeat = steps.into_iter().find(|step| fits(*step));
        let heartbeat = heartbeat.unwrap_or(steps[STEPS_MS.len() - 1]);
        Timing { heartbeat, election: heartbeat * HEARTBEATS_IN_ELECTION }
    };
    let (least, roomy) = (step(&fits), step(&with_room));
    match length(least) > length(now) {
        true => least,
        false if length(roomy) < length(now) => roomy,
        false => now,
    }
}

/// Limits a decrease, so that a leader still on the old values sends heartbeats often enough for
/// members already on the new ones.
fn at_most_one_step(now: Timing, wanted: Timing) -> Timing {
    Timing {
        heartbeat: wanted.heartbeat.max(now.heartbeat * 2 / 5),
        election: wanted.election.max(now.election * 2 / 5),
    }
}

fn length(timing: Timing) -> (Duration, Duration) {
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
    fn check(now_ms: u64, voters: &str, expected: Verdict) {
        let opinion = |word: &str| match word.strip_prefix('=') {
            Some(wanted) => {
                Some(Opinion { wanted: Some(timing(wanted.parse().unwrap())), round_trip: None })
            }
            None if word == "?" => None,
            None => Some(Opinion {
                wanted: None,
                round_trip: word.parse().ok().map(Duration::from_millis),
            }),
        };
        let opinions: Vec<_> = voters.split(' ').map(opinion).collect();
        assert_eq!(judge(timing(now_ms), &opinions), expected, "{now_ms} ms with {voters}");
    }

    fn longer(heartbeat_ms: u64) -> Verdict {
        Verdict::Longer(timing(heartbeat_ms))
    }

    fn shorter(heartbeat_ms: u64) -> Verdict {
        Verdict::Shorter(timing(heartbeat_ms), CALM)
    }

    #[test]
    fn a_cluster_on_one_network_keeps_etcds_defaults() {
        check(100, "1 1 1", Verdict::Stay);
        check(100, "- - -", Verdict::Stay);
        check(100, "40 60 99", Verdict::Stay);
        check(100, "? ? 1", Verdict::Stay);
        check(100, "1", Verdict::Stay);
    }

    #[test]
    fn the_longest_way_counts() {
        check(100, "84 158 226", longer(250));
        check(100, "226 ? ?", longer(250));
        check(100, "101 1 1", longer(150));
        check(150, "250 1 1", longer(250));
        check(1000, "9000 1 1", longer(5000));
        check(5000, "9000 1 1", Verdict::Stay);
    }

    #[test]
    fn shorter_values_need_room_and_everybodys_word_and_come_one_step_at_a_time() {
        check(250, "130 1 1", Verdict::Stay);
        check(250, "119 1 1", shorter(150));
        check(250, "119 ? 1", Verdict::Stay);
        check(250, "- - -", Verdict::Stay);
        check(1000, "1 1 1", shorter(400));
        check(400, "1 1 1", shorter(160));
        check(160, "1 1 1", shorter(100));
    }

    #[test]
    fn the_longest_that_anybody_wants_counts_whoever_leads() {
        check(100, "=250 1 1", longer(250));
        check(250, "=250 1 1", Verdict::Stay);
        check(250, "=100 =100 =100", Verdict::Shorter(timing(100), Duration::ZERO));
        check(100, "=50 =50 =50", Verdict::Shorter(timing(50), Duration::ZERO));
        check(100, "=50 1 1", Verdict::Stay);
        check(50, "=50 1 1", longer(100));
        check(50, "=50 - -", Verdict::Stay);
        check(250, "=50 =50 =50", Verdict::Shorter(timing(100), Duration::ZERO));
    }

    #[test]
    fn what_no_member_could_go_by_is_no_timing() {
        #[track_caller]
        fn check(heartbeat_ms: u64, election_ms: u64, is_possible: bool) {
            let message = wire::Timing { version: 3, heartbeat_ms, election_ms };
            let agreed = Agreed::from_wire(&message);
            assert_eq!(agreed.is_some(), is_possible, "{message:?}");
            assert!(agreed.is_none_or(|agreed| agreed.to_wire() == message));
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
    fn of_two_decisions_on_top_of_one_only_one_counts() {
        let agreed = |version| Agreed { version, timing: timing(100) };
        assert_eq!(agreed(1).check_follows(None), Ok(()));
        assert_eq!(agreed(1).check_follows(Some(agreed(1))), Err(Rejection::TimingChanged));
        assert_eq!(agreed(2).check_follows(Some(agreed(1))), Ok(()));
        assert_eq!(agreed(3).check_follows(Some(agreed(1))), Ok(()));
    }
}
