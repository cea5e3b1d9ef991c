//! Names and descriptions of a member's health conditions.

use super::health::Condition;

impl Condition {
    pub const ALL: [Condition; 7] = [
        Condition::Starting,
        Condition::Healthy,
        Condition::NoLeader,
        Condition::Isolated,
        Condition::Behind,
        Condition::ApplyStalled,
        Condition::LogStalled,
    ];

    /// Returns the stable name used in logs, metrics and JSON.
    pub fn name(self) -> &'static str {
        match self {
            Condition::Starting => "starting",
            Condition::Healthy => "healthy",
            Condition::NoLeader => "no-leader",
            Condition::Isolated => "isolated",
            Condition::Behind => "behind",
            Condition::ApplyStalled => "apply-stalled",
            Condition::LogStalled => "log-stalled",
        }
    }

    /// Returns a description that completes a sentence whose subject is the member.
    pub fn describe(self) -> &'static str {
        match self {
            Condition::Starting => "has not caught up since it started",
            Condition::Healthy => "is in contact with a quorum and up to date",
            Condition::NoLeader => "has no leader",
            Condition::Isolated => "is cut off from the leader or the quorum",
            Condition::Behind => "is far behind the other members",
            Condition::ApplyStalled => "does not apply committed entries to its data disk",
            Condition::LogStalled => "does not complete writes to its Raft log disk",
        }
    }

    /// Returns whether local storage makes no progress.
    pub fn is_stalled(self) -> bool {
        matches!(self, Condition::ApplyStalled | Condition::LogStalled)
    }

    /// Returns whether the condition is a fault of this member, unlike a start or an election.
    pub fn is_degraded(self) -> bool {
        self.is_stalled() || matches!(self, Condition::Isolated | Condition::Behind)
    }
}
