//! Nobody loses the lead without need.

use std::collections::BTreeSet;

use super::say;
use crate::{
    check::{Checked, Findings},
    history::{Fault, History},
};

/// What a working cluster bears without a change of leader, by the nemesis's name.
const BEARABLE: &str = "rough";

/// `None` for a run with faults that may cost a leader.
pub(super) fn check(history: &History) -> Option<Checked> {
    if history.run.nemesis != BEARABLE {
        return None;
    }
    let mut findings = Findings::new("steady");
    for fault in &history.faults {
        let terms = terms(history, fault);
        findings.looked_at(terms.len());
        findings.demand(terms.len() <= 1, || {
            format!("{} changes of leader, in terms {terms:?}: {}", terms.len() - 1, say(fault))
        });
    }
    Some(findings.finish())
}

/// The terms in which somebody led during the fault.
fn terms(history: &History, fault: &Fault) -> BTreeSet<u64> {
    let during = history.samples.iter().filter(|it| (fault.began..fault.ended).contains(&it.at));
    let states = during.filter_map(|sample| sample.state.as_ref());
    states.filter(|state| state.leads).map(|state| state.term).collect()
}
