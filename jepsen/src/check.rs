//! Checkers. Each analyzes a history and returns a verdict with evidence.

pub mod bank;
pub mod counter;
pub mod election;
mod findings;
#[cfg(test)]
pub(crate) mod fixtures;
pub mod invariants;
pub mod lease;
pub mod liveness;
pub mod lock;
pub mod register;
pub mod replay;
pub mod session;
pub mod set;
pub mod transactions;
pub mod watch;
pub mod wgl;

use serde::{Deserialize, Serialize};

use crate::{history::History, workload::Workload};

pub(crate) use findings::Findings;

/// Result of one checker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckResult {
    /// Checker name, e.g. "replay" or "linearizable".
    pub name: String,
    pub verdict: Verdict,
    /// Number of operations, reads or events examined. Exposes vacuous passes.
    pub checked: u64,
    /// Statistics, one per line.
    pub notes: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    Valid,
    /// Undecided, or the run could not have exposed a bug. Holds the reason. Not a pass.
    Unknown(String),
    /// A guarantee was violated. Holds the evidence.
    Violated(String),
}

impl Verdict {
    /// Returns the worse of the two verdicts.
    pub fn and(self, other: Verdict) -> Verdict {
        match (self, other) {
            (violated @ Verdict::Violated(_), _) | (_, violated @ Verdict::Violated(_)) => violated,
            (unknown @ Verdict::Unknown(_), _) | (_, unknown @ Verdict::Unknown(_)) => unknown,
            (Verdict::Valid, Verdict::Valid) => Verdict::Valid,
        }
    }
}

/// Runs the common checkers and those of `workload`.
pub fn all(history: &History, workload: Workload) -> Vec<CheckResult> {
    let mut results = vec![replay::check(history), watch::check(history)];
    match workload {
        Workload::Register => results.push(register::check(history)),
        Workload::Set => results.push(set::check(history)),
        Workload::Counter => results.push(counter::check(history)),
        Workload::Append => results.push(transactions::check_append(history)),
        Workload::Wr => results.push(transactions::check_wr(history)),
        Workload::Bank => results.push(bank::check(history)),
        Workload::Lease => results.push(lease::check(history)),
        Workload::LockFenced => results.push(lock::check(history)),
        // This workload is expected to fail its check.
        Workload::LockUnfenced => results.push(lock::check_unfenced(history)),
        Workload::Session => results.push(session::check(history)),
        Workload::Serializable => results.push(session::check_serializable(history)),
        Workload::Election => results.push(election::check(history)),
        // Covered by the replay and watch checkers.
        Workload::Mix | Workload::Watch => {}
    }
    results.push(liveness::check(history));
    results.extend(invariants::check(history));
    results
}
