//! Leader stability checker: mild degradation must not cause an election.

use std::collections::BTreeSet;

use super::describe;
use crate::{
    check::{CheckResult, Findings},
    history::{Fault, History},
};

/// Name of the nemesis that a healthy cluster must tolerate without a leader change.
const MILD_NEMESIS: &str = "rough";

/// Returns `None` for nemeses that may legitimately change the leader.
pub(super) fn check(history: &History) -> Option<CheckResult> {
    if history.run.nemesis != MILD_NEMESIS {
        return None;
    }
    let mut findings = Findings::new("steady");
    for fault in &history.faults {
        let terms = terms(history, fault);
        findings.add_checked(terms.len());
        findings.ensure(terms.len() <= 1, || {
            format!("{} leader changes, in terms {terms:?}: {}", terms.len() - 1, describe(fault))
        });
    }
    Some(findings.finish())
}

/// Returns the terms that had a leader during the fault.
fn terms(history: &History, fault: &Fault) -> BTreeSet<u64> {
    let samples = history.samples.iter().filter(|s| (fault.began..fault.ended).contains(&s.at));
    let states = samples.filter_map(|sample| sample.state.as_ref());
    states.filter(|state| state.leads).map(|state| state.term).collect()
}
