//! Depth-first linearization search with an explicit stack.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use super::{Analysis, Counterexample, Model, TimedOp};
use crate::history::Nanos;

/// Cache limit. At about 250 bytes per configuration, this is 250 MB.
const CONFIGURATIONS_MAX: usize = 1_000_000;

/// Number of configurations between timeout checks.
const TIMEOUT_STRIDE: usize = 1024;

/// Bit set of operations.
type Bits = Box<[u64]>;

pub(super) struct Search<'a, M: Model> {
    model: &'a M,
    operations: &'a [TimedOp<M::Operation>],
    /// Indexes of the completed operations, in invocation order.
    completed: Vec<usize>,
    /// Indexes of the open (indeterminate) operations, in invocation order. Linearizing them is
    /// optional.
    open: Vec<usize>,
    /// Visited configurations: for each linearized set and state, the minimal sets of open
    /// operations used.
    seen: HashMap<(Bits, M::State), Vec<Bits>>,
    cached: usize,
    longest: Option<LongestPrefix>,
}

/// A search node: one linearized operation and the remaining choices.
struct Frame<State> {
    state: State,
    /// The previous state, if the last linearized operation is open.
    before_open: Option<State>,
    done: Bits,
    used: Bits,
    /// Length of the contiguous prefix of `done`.
    prefix: usize,
    /// Stack of choices still to try.
    choices: Vec<(Choice, State)>,
    /// The operation linearized to reach this frame.
    placed: Option<usize>,
    depth: usize,
}

#[derive(Clone, Copy)]
enum Choice {
    Completed(usize),
    Open(usize),
}

struct LongestPrefix {
    depth: usize,
    proof: Counterexample,
}

impl<'a, M: Model> Search<'a, M> {
    pub(super) fn new(model: &'a M, operations: &'a [TimedOp<M::Operation>]) -> Search<'a, M> {
        let indexes = |is_completed: bool| {
            let mut indexes: Vec<usize> = (0..operations.len())
                .filter(|i| operations[*i].ended.is_some() == is_completed)
                .collect();
            indexes.sort_by_key(|i| (operations[*i].began, operations[*i].ended));
            indexes
        };
        Search {
            model,
            operations,
            completed: indexes(true),
            open: indexes(false),
            seen: HashMap::new(),
            cached: 0,
            longest: None,
        }
    }

    pub(super) fn run(mut self, limit: Duration) -> Analysis {
        let start = Instant::now();
        let mut tried = 0_usize;
        let mut stack = vec![Frame {
            state: self.model.initial(),
            before_open: None,
            done: bits(self.completed.len()),
            used: bits(self.open.len()),
            prefix: 0,
            choices: Vec::new(),
            placed: None,
            depth: 0,
        }];
        self.expand(&mut stack);
        while let Some(top) = stack.last_mut() {
            if top.depth == self.completed.len() {
                return Analysis::Linearizable;
            }
            let Some((choice, state)) = top.choices.pop() else {
                stack.pop();
                continue;
            };
            let next = self.child(top, choice, state);
            if self.is_subsumed(&next) {
                continue;
            }
            tried += 1;
            if tried.is_multiple_of(TIMEOUT_STRIDE) && start.elapsed() > limit {
                return Analysis::Unknown(format!("timed out after {limit:?}, {tried} tries"));
            }
            if self.cached > CONFIGURATIONS_MAX {
                return Analysis::Unknown(format!("memory limit reached after {tried} tries"));
            }
            stack.push(next);
            self.expand(&mut stack);
        }
        let deepest = self.longest.expect("set when the root frame is expanded");
        Analysis::Violated(deepest.proof)
    }

    /// Computes the choices of the top frame.
    fn expand(&mut self, stack: &mut [Frame<M::State>]) {
        let top = stack.last_mut().expect("stack is not empty");
        while top.prefix < self.completed.len() && is_set(&top.done, top.prefix) {
            top.prefix += 1;
        }
        let (candidates, horizon) = self.candidates(top);
        let Some(stuck) = candidates.iter().copied().min_by_key(|i| self.ended(*i)) else {
            return;
        };
        top.choices = self.choices(top, &candidates, horizon);
        let depth = top.depth;
        if self.longest.as_ref().is_none_or(|longest| depth > longest.depth) {
            let proof = Counterexample {
                longest: stack.iter().filter_map(|frame| frame.placed).collect(),
                state: format!("{:?}", stack[stack.len() - 1].state),
                stuck: self.completed[stuck],
                next: candidates.iter().map(|i| self.completed[*i]).collect(),
            };
            self.longest = Some(LongestPrefix { depth, proof });
        }
    }

    /// Returns the completed operations whose real-time predecessors are all linearized, and the
    /// earliest completion time among them.
    fn candidates(&self, frame: &Frame<M::State>) -> (Vec<usize>, Nanos) {
        let mut horizon = Nanos::MAX;
        let mut candidates = Vec::new();
        for i in frame.prefix..self.completed.len() {
            if self.operations[self.completed[i]].began > horizon {
                break;
            }
            if !is_set(&frame.done, i) {
                horizon = horizon.min(self.ended(i));
                candidates.push(i);
            }
        }
        (candidates, horizon)
    }

    /// Returns the choices as a stack. A matching read is the only choice; otherwise completed
    /// operations are tried before open ones.
    fn choices(
        &self,
        frame: &Frame<M::State>,
        candidates: &[usize],
        horizon: Nanos,
    ) -> Vec<(Choice, M::State)> {
        let mut completed = Vec::new();
        for i in candidates {
            let index = self.completed[*i];
            let Some(state) = self.try_apply(frame, index) else { continue };
            if self.model.is_read(&self.operations[index].operation) {
                return vec![(Choice::Completed(*i), state)];
            }
            completed.push((Choice::Completed(*i), state));
        }
        let mut choices = self.open_choices(frame, horizon);
        choices.extend(completed.into_iter().rev());
        choices
    }

    /// Returns the open operations that may come next and change the state. Of identical
    /// operations, only the earliest is tried.
    fn open_choices(&self, frame: &Frame<M::State>, horizon: Nanos) -> Vec<(Choice, M::State)> {
        let mut tried: Vec<&M::Operation> = Vec::new();
        let mut choices = Vec::new();
        for (i, index) in self.open.iter().enumerate() {
            let timed = &self.operations[*index];
            if timed.began > horizon {
                break;
            }
            if is_set(&frame.used, i) || tried.contains(&&timed.operation) {
                continue;
            }
            tried.push(&timed.operation);
            if let Some(state) = self.try_apply(frame, *index)
                && state != frame.state
            {
                choices.push((Choice::Open(i), state));
            }
        }
        choices
    }

    /// Returns the state after the operation. Returns `None` if it is illegal, or if the preceding
    /// open operation makes no difference to it and could be omitted.
    fn try_apply(&self, frame: &Frame<M::State>, index: usize) -> Option<M::State> {
        let operation = &self.operations[index].operation;
        let state = self.model.apply(&frame.state, operation)?;
        let without = frame.before_open.as_ref().and_then(|s| self.model.apply(s, operation));
        (without.as_ref() != Some(&state)).then_some(state)
    }

    fn child(&self, from: &Frame<M::State>, choice: Choice, state: M::State) -> Frame<M::State> {
        let mut next = Frame {
            state,
            before_open: None,
            done: from.done.clone(),
            used: from.used.clone(),
            prefix: from.prefix,
            choices: Vec::new(),
            placed: None,
            depth: from.depth,
        };
        match choice {
            Choice::Completed(i) => {
                set(&mut next.done, i);
                next.placed = Some(self.completed[i]);
                next.depth += 1;
            }
            Choice::Open(i) => {
                set(&mut next.used, i);
                next.placed = Some(self.open[i]);
                next.before_open = Some(from.state.clone());
            }
        }
        next
    }

    /// Returns whether a visited configuration subsumes `frame`. Otherwise caches `frame`.
    fn is_subsumed(&mut self, frame: &Frame<M::State>) -> bool {
        let key = (frame.done.clone(), frame.state.clone());
        let minimal = self.seen.entry(key).or_default();
        if minimal.iter().any(|used| is_subset(used, &frame.used)) {
            return true;
        }
        let before = minimal.len();
        minimal.retain(|used| !is_subset(&frame.used, used));
        minimal.push(frame.used.clone());
        self.cached = self.cached + minimal.len() - before;
        false
    }

    fn ended(&self, i: usize) -> Nanos {
        self.operations[self.completed[i]].ended.unwrap_or(Nanos::MAX)
    }
}

fn bits(len: usize) -> Bits {
    vec![0; len.div_ceil(64)].into()
}

fn is_set(bits: &Bits, i: usize) -> bool {
    bits[i / 64] >> (i % 64) & 1 == 1
}

fn set(bits: &mut Bits, i: usize) {
    bits[i / 64] |= 1 << (i % 64);
}

fn is_subset(small: &Bits, large: &Bits) -> bool {
    small.iter().zip(large).all(|(small, large)| small & !large == 0)
}
