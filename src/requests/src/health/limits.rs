//! The time limits of the health state.

use std::time::Duration;

use orrery_types::Timing;

/// A peer's longest recent delay extends this member's limit by this multiple. Members that share
/// a workload are delayed at different moments and by different amounts.
pub(super) const PEER_DELAY_FACTOR: u32 = 3;

/// A stall of this length is reported even if all members have it.
pub(super) const STALL_REPORTED: Duration = Duration::from_secs(4);

/// A log stall of this length, on this member alone, fails the liveness probe and ends leadership.
pub(super) const STALL_FATAL: Duration = Duration::from_secs(20);

/// Bytes waiting for a stalled log at which a leader steps down. If the store shares the disk,
/// apply stops at about twice this, when its write buffers are full.
pub(super) const LOG_BACKLOG_MAX: usize = 4 << 20;

/// Limits before they are extended by round trips and by the peers' delays.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// Interval between samples, and the delay that starts a check.
    pub(super) tick: Duration,
    /// Interval between samples while nothing happens. Other jobs share this timer.
    pub(super) idle_tick: Duration,
    /// Interval between exchanges while no member suspects a fault.
    pub(super) exchange: Duration,
    /// Time without contact or progress after which the member is degraded.
    pub(super) degraded: Duration,
    /// Time without a symptom after which it is healthy again.
    pub(super) recovered: Duration,
    /// Duration of a log write, or of a leader's apply, that counts as a stall.
    pub(super) stall: Duration,
    /// Delay behind the peers that degrades a member even though it makes progress.
    pub(super) lag: Duration,
    /// Time below `lag` after which a member that does not get any closer counts as caught up.
    pub(super) steady: Duration,
    /// Time for which a peer must have better links before leadership moves to it.
    pub(super) better_links: Duration,
    /// A link is flapping if contact was lost twice within this time before now.
    pub(super) flapping: Duration,
    /// The first hold-down.
    pub(super) hold_down: Duration,
}

impl Limits {
    /// A short election timeout shortens the limits. A long one does not extend them: it says when
    /// to replace a silent leader, not how long clients should wait.
    pub(super) fn new(timing: Timing) -> Limits {
        let unit = timing.election.clamp(Duration::from_millis(200), Duration::from_secs(1));
        Limits {
            tick: unit / 20,
            idle_tick: unit / 4,
            exchange: unit * 2,
            degraded: unit * 2 / 5,
            recovered: unit / 4,
            stall: unit,
            lag: unit * 3,
            steady: unit * 10,
            better_links: unit * 2,
            flapping: unit * 15,
            hold_down: unit * 3,
        }
    }
}
