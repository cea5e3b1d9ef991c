//! Availability checker: clients must be served while a quorum is up.

use super::describe;
use crate::{
    check::{CheckResult, Findings, findings::seconds},
    history::{Fault, History, Nanos},
};

/// Gaps starting this close to a fault's end are ignored: it may end before a leader is elected.
const FAULT_MIN: Nanos = 5_000_000_000;

/// Maximum time without an acknowledgement.
const MAX_GAP: Nanos = 10_000_000_000;

/// Checks that no gap exceeds [`MAX_GAP`] during faults that preserve a quorum. `acks` must be
/// sorted.
pub(super) fn check(history: &History, acks: &[Nanos]) -> CheckResult {
    let mut findings = Findings::new("availability");
    let clients_end = match history.run.duration {
        0 => acks.last().copied().unwrap_or(0),
        duration => duration,
    };
    let mut longest = 0;
    let mut excused = 0;
    for (i, fault) in history.faults.iter().enumerate().filter(|(_, fault)| fault.quorum_lives) {
        for gap in gaps(fault, acks, clients_end) {
            if is_excused(i, &gap, history) {
                excused += 1;
                continue;
            }
            let length = gap.until - gap.from;
            findings.add_checked(1);
            longest = longest.max(length);
            findings.ensure(length <= MAX_GAP, || {
                let (from, length) = (seconds(gap.from), seconds(length));
                format!("nothing acknowledged for {length} from {from} on: {}", describe(fault))
            });
        }
    }
    if findings.is_empty() {
        findings.not_applicable("no long fault preserved a quorum".into());
    }
    findings.note(format!("longest gap {}, {excused} excused", seconds(longest)));
    findings.finish()
}

/// An interval without acknowledgements.
struct Gap {
    from: Nanos,
    until: Nanos,
}

/// Returns the gaps that start during `fault`, at least [`FAULT_MIN`] before its end. A gap that
/// outlasts the workload counts only if it was already too long by then.
fn gaps(fault: &Fault, acks: &[Nanos], clients_end: Nanos) -> Vec<Gap> {
    let first = acks.partition_point(|at| *at < fault.began);
    let inside = acks[first..].iter().copied().take_while(|at| *at < fault.ended);
    let starts = std::iter::once(fault.began).chain(inside);
    let ends = acks[first..].iter().copied().chain(std::iter::once(Nanos::MAX));
    let gaps = starts.zip(ends).filter(|(from, _)| from + FAULT_MIN < fault.ended);
    gaps.map(|(from, until)| Gap { from, until: until.min(clients_end).max(from) })
        .filter(|gap| gap.until < clients_end || gap.until - gap.from > MAX_GAP)
        .collect()
}

/// Returns whether quorum may have been lost anyway: a quorum-breaking fault was active or not yet
/// recovered from, or overlapping faults together hit too many members.
fn is_excused(index: usize, gap: &Gap, history: &History) -> bool {
    let until = gap.until.min(gap.from + MAX_GAP);
    let is_active = |fault: &Fault| {
        let end = fault.recovered.unwrap_or(Nanos::MAX).max(fault.ended);
        fault.began <= until && end >= gap.from
    };
    let mut hit = history.faults[index].members.clone();
    let own_hit = hit.len();
    for (i, fault) in history.faults.iter().enumerate() {
        if i == index || !is_active(fault) {
            continue;
        }
        if !fault.quorum_lives {
            return true;
        }
        hit.extend(&fault.members);
    }
    hit.sort_unstable();
    hit.dedup();
    hit.len() > own_hit && hit.len() * 2 >= history.run.members
}
