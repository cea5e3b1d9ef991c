//! Checker for bounded-staleness and session reads.

use orrery_requests::{Freshness, StalenessBound};

use super::history::{HistoryData, Outcome, Read, Timestamp};

/// Tolerance for timestamps. Clocks advance only between steps, so they are off by a few steps.
const CLOCK_SLACK_MS: u64 = 5;

/// # Errors
/// Fails if a read exceeds its staleness bound or is older than its session's revision.
pub(crate) fn check(history: &HistoryData) -> Result<(), String> {
    let observed = ObservedRevisions::new(history);
    for read in &history.reads {
        match read.freshness {
            Freshness::Within(bound) => check_bounded(&observed, read, bound)?,
            Freshness::AtLeast(revision) if read.revision < revision.get() => {
                return Err(format!("session violation: {read:?}"));
            }
            // Linearizable reads are covered by the real-time order check.
            Freshness::AtLeast(_) | Freshness::Linearizable | Freshness::Any => {}
        }
    }
    Ok(())
}

fn check_bounded(
    observed: &ObservedRevisions,
    read: &Read,
    bound: StalenessBound,
) -> Result<(), String> {
    if let Some(time) = bound.time {
        let before = u64::try_from(time.as_millis()).unwrap() + CLOCK_SLACK_MS;
        let acknowledged = observed.at_ms(read.invoked.ms.saturating_sub(before));
        if read.revision < acknowledged {
            return Err(format!("too old: {acknowledged} was seen {time:?} before {read:?}"));
        }
    } else if let Some(max_lag) = bound.revisions {
        let acknowledged = observed.before(read.invoked);
        let lag = u64::try_from(acknowledged - read.revision).unwrap_or(0);
        if lag > max_lag {
            return Err(format!("too far behind: {acknowledged} was seen before {read:?}"));
        }
    }
    Ok(())
}

/// Highest revision observed by any client, over time.
struct ObservedRevisions(Vec<(Timestamp, i64)>);

impl ObservedRevisions {
    fn new(history: &HistoryData) -> ObservedRevisions {
        let mut observed: Vec<(Timestamp, i64)> = Vec::new();
        observed.extend(history.writes.iter().filter_map(|write| match write.outcome {
            Outcome::Ok(_, revision) => Some((write.completed, revision)),
            Outcome::Fail | Outcome::Unknown => None,
        }));
        observed.extend(history.reads.iter().map(|read| (read.completed, read.revision)));
        observed.sort_unstable_by_key(|(time, _)| time.seq);
        let mut newest = 1;
        for (_, revision) in &mut observed {
            newest = newest.max(*revision);
            *revision = newest;
        }
        ObservedRevisions(observed)
    }

    fn before(&self, time: Timestamp) -> i64 {
        self.latest_where(|observed| observed.seq < time.seq)
    }

    fn at_ms(&self, ms: u64) -> i64 {
        self.latest_where(|observed| observed.ms < ms)
    }

    fn latest_where(&self, is_before: impl Fn(&Timestamp) -> bool) -> i64 {
        let count = self.0.partition_point(|(time, _)| is_before(time));
        count.checked_sub(1).map_or(1, |i| self.0[i].1)
    }
}
