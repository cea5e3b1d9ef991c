//! Checkers: each reads a history and says what it found, with the proof in words.

pub mod bank;
pub mod counter;
pub mod election;
mod findings;
#[cfg(test)]
mod fixtures;
pub mod invariants;
pub mod lease;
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

/// What a checker found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checked {
    /// The checker: "replay", "linearizable".
    pub name: String,
    pub verdict: Verdict,
    /// How many operations, reads or events it looked at: a check of nothing is no check.
    pub checked: u64,
    /// What it measured, a line each.
    pub notes: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    Valid,
    /// Undecided, or nothing happened that could have shown a fault; with the reason. Not a pass.
    Unknown(String),
    /// A promise was broken; with the proof.
    Violated(String),
}

impl Verdict {
    /// The worse of the two.
    pub fn and(self, other: Verdict) -> Verdict {
        match (self, other) {
            (violated @ Verdict::Violated(_), _) | (_, violated @ Verdict::Violated(_)) => violated,
            (unknown @ Verdict::Unknown(_), _) | (_, unknown @ Verdict::Unknown(_)) => unknown,
            (Verdict::Valid, Verdict::Valid) => Verdict::Valid,
        }
    }
}

/// Runs the checks that every run must pass, and those of its workload.
pub fn all(history: &History, workload: Workload) -> Vec<Checked> {
    let mut checked = vec![replay::check(history), watch::check(history)];
    match workload {
        Workload::Register => checked.push(register::check(history)),
        Workload::Set => checked.push(set::check(history)),
        Workload::Counter => checked.push(counter::check(history)),
        Workload::Append => checked.push(transactions::check_append(history)),
        Workload::Wr => checked.push(transactions::check_wr(history)),
        Workload::Bank => checked.push(bank::check(history)),
        Workload::Lease => checked.push(lease::check(history)),
        Workload::LockFenced => checked.push(lock::check(history)),
        // The point of this workload is that this check is violated.
        Workload::LockUnfenced => checked.push(lock::check_unfenced(history)),
        Workload::Session => checked.push(session::check(history)),
        Workload::Serializable => checked.push(session::check_serializable(history)),
        Workload::Election => checked.push(election::check(history)),
        // Replay and watch check these.
        Workload::Mix | Workload::Watch => {}
    }
    checked.extend(invariants::check(history));
    checked
}
