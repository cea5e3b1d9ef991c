//! Coverage counters of a simulation run.

use orrery_requests::Freshness;

use super::history::{HistoryData, Outcome, Read};

/// Counts of the operations and faults in a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Coverage {
    pub acknowledged: u64,
    pub unknown: u64,
    pub cancelled: u64,
    pub redirected: u64,
    pub reads: u64,
    /// Linearizable reads that were too fast for a message to another member.
    pub local_reads: u64,
    pub bounded: u64,
    pub sessions: u64,
    pub terms_led: u64,
    /// Subset of `terms_led` in which a witness was leader.
    pub witness_terms: u64,
    pub kills: u64,
    pub power_losses: u64,
    pub torn_writes: u64,
    pub partitions: u64,
    pub pauses: u64,
    pub slow_links: u64,
    pub slow_disks: u64,
    /// Lasting faults during which liveness was checked.
    pub gray_failures: u64,
    pub transfers: u64,
    pub raft_restarts: u64,
    pub compactions: u64,
    pub snapshots: u64,
    /// Runs in which all members became ready for a newer format.
    pub upgrades: u64,
    pub watchers_resumed: u64,
    pub watch_gaps: u64,
    pub leases_renewed: u64,
    pub leases_expired: u64,
}

impl Coverage {
    /// Returns whether the run is meaningful: it acknowledged a write and changed leaders or
    /// checked liveness.
    pub(crate) fn is_effective(&self) -> bool {
        self.acknowledged > 0 && (self.terms_led > 1 || self.gray_failures > 0)
    }

    /// Fills in the counters derived from the client history.
    pub(crate) fn with_history(self, history: &HistoryData) -> Coverage {
        let count = |n: usize| n as u64;
        let writes = |pred: fn(&Outcome) -> bool| {
            count(history.writes.iter().filter(|write| pred(&write.outcome)).count())
        };
        let reads = |pred: fn(&Freshness) -> bool| {
            count(history.reads.iter().filter(|read| pred(&read.freshness)).count())
        };
        let is_local = |read: &&Read| {
            read.freshness == Freshness::Linearizable && read.completed.ms <= read.invoked.ms + 1
        };
        Coverage {
            acknowledged: writes(|outcome| matches!(outcome, Outcome::Ok(..))),
            unknown: writes(|outcome| matches!(outcome, Outcome::Unknown)),
            cancelled: history.cancelled,
            redirected: history.redirected,
            reads: count(history.reads.len()),
            local_reads: count(history.reads.iter().filter(is_local).count()),
            bounded: reads(|freshness| matches!(freshness, Freshness::Within(_))),
            sessions: reads(|freshness| matches!(freshness, Freshness::AtLeast(_))),
            watchers_resumed: history.watchers.iter().map(|watcher| watcher.resumed).sum(),
            watch_gaps: history.watchers.iter().map(|watcher| count(watcher.gaps.len())).sum(),
            leases_renewed: history.leases.values().map(|lease| count(lease.renewed.len())).sum(),
            leases_expired: count(history.watchers[0].expiries()),
            ..self
        }
    }

    pub(crate) fn merge(self, other: Coverage) -> Coverage {
        Coverage {
            acknowledged: self.acknowledged + other.acknowledged,
            unknown: self.unknown + other.unknown,
            cancelled: self.cancelled + other.cancelled,
            redirected: self.redirected + other.redirected,
            reads: self.reads + other.reads,
            local_reads: self.local_reads + other.local_reads,
            bounded: self.bounded + other.bounded,
            sessions: self.sessions + other.sessions,
            terms_led: self.terms_led + other.terms_led,
            witness_terms: self.witness_terms + other.witness_terms,
            kills: self.kills + other.kills,
            power_losses: self.power_losses + other.power_losses,
            torn_writes: self.torn_writes + other.torn_writes,
            partitions: self.partitions + other.partitions,
            pauses: self.pauses + other.pauses,
            slow_links: self.slow_links + other.slow_links,
            slow_disks: self.slow_disks + other.slow_disks,
            gray_failures: self.gray_failures + other.gray_failures,
            transfers: self.transfers + other.transfers,
            raft_restarts: self.raft_restarts + other.raft_restarts,
            compactions: self.compactions + other.compactions,
            snapshots: self.snapshots + other.snapshots,
            upgrades: self.upgrades + other.upgrades,
            watchers_resumed: self.watchers_resumed + other.watchers_resumed,
            watch_gaps: self.watch_gaps + other.watch_gaps,
            leases_renewed: self.leases_renewed + other.leases_renewed,
            leases_expired: self.leases_expired + other.leases_expired,
        }
    }
}
