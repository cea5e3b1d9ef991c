//! Leader stability checker: mild degradation must not cause an election.

use std::collections::BTreeSet;

use super::say;
use crate::{
    check::{Checked, Findings},
    history::{Fault, History},
};

/// Name of the nemesis that a healthy cluster must tolerate without a leader change.
const BEARABLE: &str = "rough";

/// Returns `None` for nemeses that may legitimately change the leader.
pub(super) fn check(history: &History) -> Option<Checked> {
    if history.run.nemesis != BEARABLE {
        return None;
    }
    let mut findings = Findings::new("steady");
    for fault in &history.faults {
        let terms = terms(history, fault);
        findings.looked_at(terms.len());
        findings.demand(terms.len() <= 1, || {
            format!("{} leader changes, in terms {terms:?}: {}", terms.len() - 1, say(fault))
        });
    }
    Some(findings.finish())
}

/// Returns the terms that had a leader during the fault.
fn terms(history: &History, fault: &Fault) -> BTreeSet<u64> {
    let during = history.samples.iter().filter(|it| (fault.began..fault.ended).contains(&it.at));
    let states = during.filter_map(|sample| sample.state.as_ref());
    states.filter(|state| state.leads).map(|state| state.term).collect()
}
