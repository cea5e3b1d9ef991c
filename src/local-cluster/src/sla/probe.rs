//! The record of one probe request and its outcome.

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};

use orrery_types::Level;

/// A request that takes longer counts as failed even if it succeeds later, as in the Cosmos DB SLA.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);

/// Tolerated timer delay. Both the timer and the kernel wait behind it have millisecond
/// granularity.
const TIMER_NANOS: u64 = 2_000_000;

/// A probed operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Op {
    Write,
    Read(Level),
}

impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Op::Write => f.write_str("write"),
            Op::Read(level) => write!(f, "{} read", level.name()),
        }
    }
}

/// The outcome of a request for SLA purposes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Outcome {
    /// Succeeded within [`TIMEOUT`].
    Done,
    /// Returned an error or timed out.
    Failed,
    /// A client error, which does not count against the service.
    Excluded,
}

/// One request. Times are nanoseconds since the run began, by the prober's monotonic clock.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Probe {
    /// Index of the client's region in the run.
    pub(crate) region: usize,
    /// Index of the target among the region's members.
    #[serde(default)]
    pub(crate) member: usize,
    pub(crate) act: Op,
    /// Index of the key in the run.
    pub(crate) key: usize,
    /// Scheduled send time, from which latency is measured.
    pub(crate) due: u64,
    pub(crate) sent: u64,
    pub(crate) ended: u64,
    pub(crate) outcome: Outcome,
    /// The counter written or read; 0 for a missing key, and `None` for a failed read.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub(crate) counter: Option<u64>,
    /// Revision in the response header.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub(crate) revision: Option<i64>,
    /// Minimum revision requested by a session read.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub(crate) token: Option<i64>,
    /// Status code and message of a failure.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub(crate) error: Option<String>,
}

impl Probe {
    /// Returns the latency from the scheduled send time, which avoids coordinated omission. A delay
    /// within the timer tolerance is not charged to the service.
    pub(crate) fn latency(&self) -> u64 {
        let on_time = self.sent.saturating_sub(self.due) <= TIMER_NANOS;
        self.ended.saturating_sub(if on_time { self.sent } else { self.due })
    }

    pub(crate) fn is_done(&self) -> bool {
        self.outcome == Outcome::Done
    }

    /// Returns whether the request was throttled, the equivalent of Cosmos DB's 429.
    pub(crate) fn is_throttled(&self) -> bool {
        let error = self.error.as_deref().filter(|_| self.outcome == Outcome::Failed);
        error.is_some_and(|error| error.starts_with("ResourceExhausted"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_includes_send_delay_beyond_timer_slack() {
        let probe = |sent| Probe {
            region: 0,
            member: 0,
            act: Op::Write,
            key: 0,
            due: 10_000_000,
            sent,
            ended: 50_000_000,
            outcome: Outcome::Done,
            counter: None,
            revision: None,
            token: None,
            error: None,
        };
        assert_eq!(probe(11_500_000).latency(), 38_500_000);
        assert_eq!(probe(13_000_000).latency(), 40_000_000);
    }
}
