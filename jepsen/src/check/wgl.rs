//! Linearizability checker: the Wing and Gong search with Lowe's configuration cache (WGL). It
//! looks for an order that matches every result and respects real time, without trusting revisions.
//!
//! Three optimizations prune the search:
//! - A read that matches the state is linearized immediately, which never rules out a valid order.
//! - An indeterminate operation is placed only where it affects the next one, since it may also
//!   have had no effect.
//! - A configuration is skipped if one with the same completed operations and state, and a subset
//!   of its indeterminate operations, was already tried.

mod search;

use std::{fmt::Debug, hash::Hash, time::Duration};

use search::Search;

use crate::history::Nanos;

/// Sequential specification of an object.
pub trait Model {
    /// An invocation together with its result.
    type Operation: Clone + Debug + PartialEq;
    type State: Clone + Debug + Eq + Hash;

    fn initial(&self) -> Self::State;

    /// Returns the next state, or `None` if `state` contradicts the operation's result. For an
    /// indeterminate operation, returns `None` if it has no effect in `state`.
    fn apply(&self, state: &Self::State, operation: &Self::Operation) -> Option<Self::State>;

    /// Returns whether the operation never changes the state.
    fn is_read(&self, operation: &Self::Operation) -> bool;
}

/// An operation with its invocation and completion times.
#[derive(Clone, Debug, PartialEq)]
pub struct TimedOp<Operation> {
    pub operation: Operation,
    pub began: Nanos,
    /// `None` if the outcome is unknown: it may take effect at any time or never.
    pub ended: Option<Nanos>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Analysis {
    Linearizable,
    /// Undecided within the limits. Holds the reason.
    Unknown(String),
    Violated(Counterexample),
}

/// Evidence that no linearization exists. Numbers are indexes into the input operations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Counterexample {
    /// The longest linearizable prefix found.
    pub longest: Vec<usize>,
    /// The state after that prefix.
    pub state: String,
    /// The earliest-completing operation that could not be linearized.
    pub stuck: usize,
    /// All completed operations that real-time order allows next. Each is illegal or leads to a
    /// dead end.
    pub next: Vec<usize>,
}

/// Searches for a linearization for at most `limit`.
pub fn linearize<M: Model>(
    model: &M,
    operations: &[TimedOp<M::Operation>],
    limit: Duration,
) -> Analysis {
    Search::new(model, operations).run(limit)
}

#[cfg(test)]
mod tests;
