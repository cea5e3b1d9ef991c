//! Coverage counters of a simulation run.

use server::node::Freshness;

use super::history::{Book, Fate};

/// Counts of the operations and faults in a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Coverage {
    pub acknowledged: u64,
    pub unknown: u64,
    pub cancelled: u64,
    pub reads: u64,
    pub bounded: u64,
    pub sessions: u64,
    pub terms_led: u64,
    /// Subset of `terms_led` in which a witness was leader.
    pub terms_lent: u64,
    pub kills: u64,
    pub power_losses: u64,
    pub torn_writes: u64,
    pub cuts: u64,
    pub pauses: u64,
    pub slowed: u64,
    pub transfers: u64,
    pub retimed: u64,
    pub compactions: u64,
    pub snapshots: u64,
    /// Runs in which all members became ready for a newer format.
    pub raised: u64,
    pub watchers_resumed: u64,
    pub watch_gaps: u64,
    pub leases_renewed: u64,
    pub leases_expired: u64,
}

impl Coverage {
    /// Returns whether the run is meaningful: it acknowledged a write and changed leaders.
    pub(crate) fn is_effective(&self) -> bool {
        self.acknowledged > 0 && self.terms_led > 1
    }

    /// Fills in the counters derived from the client history.
    pub(crate) fn with(self, book: &Book) -> Coverage {
        let count = |number: usize| number as u64;
        let fates = |wanted: fn(&Fate) -> bool| {
            count(book.writes.iter().filter(|write| wanted(&write.fate)).count())
        };
        let reads = |wanted: fn(&Freshness) -> bool| {
            count(book.reads.iter().filter(|read| wanted(&read.freshness)).count())
        };
        Coverage {
            acknowledged: fates(|fate| matches!(fate, Fate::Done(..))),
            unknown: fates(|fate| matches!(fate, Fate::Unknown)),
            cancelled: book.cancelled,
            reads: count(book.reads.len()),
            bounded: reads(|freshness| matches!(freshness, Freshness::Within(_))),
            sessions: reads(|freshness| matches!(freshness, Freshness::AtLeast(_))),
            watchers_resumed: book.watchers.iter().map(|watcher| watcher.resumed).sum(),
            watch_gaps: book.watchers.iter().map(|watcher| count(watcher.gaps.len())).sum(),
            leases_renewed: book.leases.values().map(|lease| count(lease.renewed.len())).sum(),
            leases_expired: count(book.watchers[0].expiries()),
            ..self
        }
    }

    pub(crate) fn plus(self, other: Coverage) -> Coverage {
        Coverage {
            acknowledged: self.acknowledged + other.acknowledged,
            unknown: self.unknown + other.unknown,
            cancelled: self.cancelled + other.cancelled,
            reads: self.reads + other.reads,
            bounded: self.bounded + other.bounded,
            sessions: self.sessions + other.sessions,
            terms_led: self.terms_led + other.terms_led,
            terms_lent: self.terms_lent + other.terms_lent,
            kills: self.kills + other.kills,
            power_losses: self.power_losses + other.power_losses,
            torn_writes: self.torn_writes + other.torn_writes,
            cuts: self.cuts + other.cuts,
            pauses: self.pauses + other.pauses,
            slowed: self.slowed + other.slowed,
            transfers: self.transfers + other.transfers,
            retimed: self.retimed + other.retimed,
            compactions: self.compactions + other.compactions,
            snapshots: self.snapshots + other.snapshots,
            raised: self.raised + other.raised,
            watchers_resumed: self.watchers_resumed + other.watchers_resumed,
            watch_gaps: self.watch_gaps + other.watch_gaps,
            leases_renewed: self.leases_renewed + other.leases_renewed,
            leases_expired: self.leases_expired + other.leases_expired,
        }
    }
}
