//! The age of a log entry. A wrong clock must not make a new entry look old, because a client could
//! then never use a token.

use std::time::Duration;

use orrery_proto::mark::now_ms;
use orrery_raft::Raft;

/// Returns a lower bound on the age of the applied entry `index`. An entry that this process has
/// replayed, or one of an earlier term, is not new, so any clock may judge it.
pub(super) fn at_least(raft: &Raft, index: u64, is_replayed: bool) -> Duration {
    let times = raft.applied().time_index();
    let (Some(entry), Some(last)) = (times.at_or_after(index), times.up_to(u64::MAX)) else {
        return Duration::ZERO;
    };
    // Release 0.1.0 wrote no timestamps.
    let Some(clock) = entry.clock.filter(|clock| clock.process != 0) else { return Duration::ZERO };
    let is_old = is_replayed || clock.term < last.term;
    let by_log = is_old || entry.same_clock(&last) || entry.is_timed() && last.is_timed();
    let by_clock = is_old || entry.is_timed() && raft.clock().is_plausible();
    let now = by_log.then_some(last.unix_ms).max(by_clock.then(now_ms)).unwrap_or(entry.unix_ms);
    Duration::from_millis(u64::try_from(now - entry.unix_ms).unwrap_or(0))
}
