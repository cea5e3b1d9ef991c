//! Marks as entries of the log, and as times.

use std::{fmt, time::SystemTime};

use chrono::DateTime;

use super::care::Mark;
use crate::types::LogId;

impl Mark {
    /// One that only names an entry.
    pub fn of(LogId { term, node, index }: LogId) -> Mark {
        Mark { term, node, index, ..Mark::default() }
    }

    pub fn id(&self) -> LogId {
        LogId { term: self.term, node: self.node, index: self.index }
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
