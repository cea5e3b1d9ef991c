//! Availability checker: clients must be served while a quorum is up.

use super::say;
use crate::{
    check::{Checked, Findings, findings::seconds},
    history::{Fault, History, Nanos},
};

/// Gaps starting this close to a fault's end are ignored: it may end before a leader is elected.
const FAULT_MIN: Nanos = 5_000_000_000;

/// Maximum time without an acknowledgement.
const SILENCE_MAX: Nanos = 10_000_000_000;

/// Checks that no gap exceeds [`MAX_GAP`] during faults that preserve a quorum. `acks` must be
/// sorted.
pub(super) fn check(history: &History, acknowledged: &[Nanos]) -> Checked {
    let mut findings = Findings::new("availability");
    let clients_end = match history.run.duration {
        0 => acknowledged.last().copied().unwrap_or(0),
        duration => duration,
    };
    let mut longest = 0;
    let mut excused = 0;
    for (at, fault) in history.faults.iter().enumerate().filter(|(_, fault)| fault.quorum_lives) {
        for silence in silences(fault, acknowledged, clients_end) {
            if is_excused(at, &silence, history) {
                excused += 1;
                continue;
            }
            let length = silence.until - silence.from;
            findings.looked_at(1);
            longest = longest.max(length);
            findings.demand(length <= SILENCE_MAX, || {
                let from = seconds(silence.from);
                format!(
                    "nothing acknowledged for {} from {from} on: {}",
                    seconds(length),
                    say(fault)
                )
            });
        }
    }
    if findings.is_empty() {
        findings.not_due("no long fault preserved a quorum".into());
    }
    findings.note(format!("longest gap {}, {excused} excused", seconds(longest)));
    findings.finish()
}

/// An interval without acknowledgements.
struct Silence {
    from: Nanos,
    until: Nanos,
}

/// Returns the gaps that start during `fault`, at least [`FAULT_MIN`] before its end. A gap that
/// outlasts the workload counts only if it was already too long by then.
fn silences(fault: &Fault, acknowledged: &[Nanos], clients_end: Nanos) -> Vec<Silence> {
    let first = acknowledged.partition_point(|at| *at < fault.began);
    let inside = acknowledged[first..].iter().copied().take_while(|at| *at < fault.ended);
    let starts = std::iter::once(fault.began).chain(inside);
    let ends = acknowledged[first..].iter().copied().chain(std::iter::once(Nanos::MAX));
    let silences = starts.zip(ends).filter(|(from, _)| from + FAULT_MIN < fault.ended);
    silences
        .map(|(from, until)| Silence { from, until: until.min(clients_end).max(from) })
        .filter(|silence| silence.until < clients_end || silence.until - silence.from > SILENCE_MAX)
        .collect()
}

/// Returns whether quorum may have been lost anyway: a quorum-breaking fault was active or not yet
/// recovered from, or overlapping faults together hit too many members.
fn is_excused(own: usize, silence: &Silence, history: &History) -> bool {
    let until = silence.until.min(silence.from + SILENCE_MAX);
    let is_on = |fault: &Fault| {
        let over = fault.recovered.unwrap_or(Nanos::MAX).max(fault.ended);
        fault.began <= until && over >= silence.from
    };
    let mut hit = history.faults[own].members.clone();
    let own_hit = hit.len();
    for (at, fault) in history.faults.iter().enumerate() {
        if at == own || !is_on(fault) {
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
