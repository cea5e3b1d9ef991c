//! Marks as entries of the log, and as times.

use std::{fmt, time::SystemTime};

use chrono::DateTime;

use super::care::{Clock, Mark, Stamp};
use crate::types::LogId;

impl Mark {
    /// One that only names an entry.
    pub fn of(LogId { term, node, index }: LogId) -> Mark {
        Mark { term, node, index, ..Mark::default() }
    }

    pub fn id(&self) -> LogId {
        LogId { term: self.term, node: self.node, index: self.index }
    }

    /// The same revision and time at another entry.
    pub fn moved_to(self, LogId { term, node, index }: LogId) -> Mark {
        Mark { term, node, index, ..self }
    }

    /// With the time of the command that it has moved to. One without a stamp is in the batch
    /// before it, unless its leader, of an earlier release, has stamped none.
    pub fn stamped(self, stamp: Option<&Stamp>) -> Mark {
        let Some(stamp) = stamp else {
            let is_in_batch = self.clock.is_some_and(|clock| clock.term == self.term);
            return if is_in_batch { self } else { self.untimed() };
        };
        let clock = Some(Clock { term: self.term, ..stamp.clock.unwrap_or_default() });
        let next = Mark { unix_ms: stamp.unix_ms, clock, ..self };
        match self.has_clock_of(&next) {
            // Concurrent batches may enter the log in either order.
            true => Mark { unix_ms: stamp.unix_ms.max(self.unix_ms), ..next },
            false => next,
        }
    }

    /// Its time becomes a mere position among others.
    pub fn untimed(self) -> Mark {
        Mark { clock: Some(Clock::default()), ..self }
    }

    /// Whether its time can be relied on.
    pub fn is_timed(&self) -> bool {
        self.clock.is_none_or(|clock| clock.is_confirmed)
    }

    /// Whether both times were read from one clock, with no step in between.
    pub fn has_clock_of(&self, other: &Mark) -> bool {
        let (one, other) = (self.clock.unwrap_or_default(), other.clock.unwrap_or_default());
        one.process != 0 && (one.process, one.steps) == (other.process, other.steps)
    }
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "revision {} of {}", self.revision, time(self.unix_ms))
    }
}

/// Milliseconds since 1970, by this machine's clock.
pub fn now_ms() -> i64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}

/// As people give it to `--to`: `2026-12-20T14:03:07.250Z`.
pub fn time(unix_ms: i64) -> String {
    let time = DateTime::from_timestamp_millis(unix_ms).unwrap_or_default();
    time.to_rfc3339_opts(chrono::SecondsFormat::Millis, true)
}
