//! Helpers on [`Mark`], which ties a log entry to a revision and a time.

use std::{fmt, time::SystemTime};

use chrono::DateTime;

use super::care::{Clock, Mark, Stamp};
use orrery_types::LogId;

impl Mark {
    /// Creates a mark with only a log id.
    pub fn from_id(LogId { term, node, index }: LogId) -> Mark {
        Mark { term, node, index, ..Mark::default() }
    }

    pub fn id(&self) -> LogId {
        LogId { term: self.term, node: self.node, index: self.index }
    }

    /// Returns a mark with the same revision and time at another entry.
    pub fn with_id(self, LogId { term, node, index }: LogId) -> Mark {
        Mark { term, node, index, ..self }
    }

    /// Updates the time from the command's stamp. An unstamped command inherits the time of its
    /// batch, or is untimed if its leader ran an earlier release that writes no stamps.
    pub fn with_stamp(self, stamp: Option<&Stamp>) -> Mark {
        let Some(stamp) = stamp else {
            let is_in_batch = self.clock.is_some_and(|clock| clock.term == self.term);
            return if is_in_batch { self } else { self.untimed() };
        };
        let clock = Some(Clock { term: self.term, ..stamp.clock.unwrap_or_default() });
        let next = Mark { unix_ms: stamp.unix_ms, clock, ..self };
        match self.same_clock(&next) {
            // Concurrent batches may enter the log in either order.
            true => Mark { unix_ms: stamp.unix_ms.max(self.unix_ms), ..next },
            false => next,
        }
    }

    /// Marks the time as unreliable. It is then used only for ordering.
    pub fn untimed(self) -> Mark {
        Mark { clock: Some(Clock::default()), ..self }
    }

    /// Returns true if the time is reliable.
    pub fn is_timed(&self) -> bool {
        self.clock.is_none_or(|clock| clock.is_confirmed)
    }

    /// Returns true if both times were read from the same clock, with no step in between.
    pub fn same_clock(&self, other: &Mark) -> bool {
        let (a, b) = (self.clock.unwrap_or_default(), other.clock.unwrap_or_default());
        a.process != 0 && (a.process, a.steps) == (b.process, b.steps)
    }
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "revision {} of {}", self.revision, format_time(self.unix_ms))
    }
}

/// Returns the local wall clock as Unix milliseconds.
pub fn now_ms() -> i64 {
    let elapsed = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(elapsed.as_millis()).unwrap_or(i64::MAX)
}

/// Formats a time in the form accepted by `--to`: `2026-12-20T14:03:07.250Z`.
pub fn format_time(unix_ms: i64) -> String {
    let time = DateTime::from_timestamp_millis(unix_ms).unwrap_or_default();
    time.to_rfc3339_opts(chrono::SecondsFormat::Millis, true)
}
