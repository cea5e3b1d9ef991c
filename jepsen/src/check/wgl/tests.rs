//! Tests the search against fixed histories, generated linearizable histories, and brute force.

use std::collections::BTreeSet;

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

use super::*;
use crate::check::register::{Operation, Register};

/// No time limit. The cache limit bounds the search deterministically.
const LIMIT: Duration = Duration::MAX;

type Operations = Vec<TimedOp<Operation>>;

fn done(operation: Operation, began: Nanos, ended: Nanos) -> TimedOp<Operation> {
    TimedOp { operation, began, ended: Some(ended) }
}

fn open(operation: Operation, began: Nanos) -> TimedOp<Operation> {
    TimedOp { operation, began, ended: None }
}

/// Mutex model: `true` locks and `false` unlocks.
struct Mutex;

impl Model for Mutex {
    type Operation = bool;
    type State = bool;

    fn initial(&self) -> bool {
        false
    }

    fn apply(&self, is_held: &bool, locks: &bool) -> Option<bool> {
        (is_held != locks).then_some(*locks)
    }

    fn is_read(&self, _: &bool) -> bool {
        false
    }
}

/// Set model with adds and full reads.
struct Set;

#[derive(Clone, Debug, PartialEq)]
enum SetOp {
    Add(i64),
    Read(BTreeSet<i64>),
}

impl Model for Set {
    type Operation = SetOp;
    type State = BTreeSet<i64>;

    fn initial(&self) -> BTreeSet<i64> {
        BTreeSet::new()
    }

    fn apply(&self, state: &BTreeSet<i64>, operation: &SetOp) -> Option<BTreeSet<i64>> {
        match operation {
            SetOp::Add(element) => Some(state.iter().chain([element]).copied().collect()),
            SetOp::Read(elements) => (elements == state).then(|| state.clone()),
        }
    }

    fn is_read(&self, operation: &SetOp) -> bool {
        matches!(operation, SetOp::Read(_))
    }
}

/// Parameters of a random history.
#[derive(Clone, Copy)]
struct Shape {
    operations: usize,
    processes: usize,
    values: i64,
    /// Percentage of operations with an unknown outcome.
    unknown: u32,
    /// Maximum duration of an operation. One starts every 10 time units.
    longest: Nanos,
}

/// Generates a linearizable register history. Each operation takes effect between its invocation
/// and completion; indeterminate ones take effect later or never.
fn generate(shape: Shape, rng: &mut StdRng) -> Operations {
    let mut free_at = vec![0; shape.processes];
    // (effect time, invocation time, completion time, operation)
    let mut planned = Vec::new();
    for i in 0..shape.operations {
        let process = rng.random_range(0..shape.processes);
        let began = free_at[process].max(i as Nanos * 10) + rng.random_range(1..10);
        let ended = began + rng.random_range(2..shape.longest);
        free_at[process] = ended;
        let value = rng.random_range(0..shape.values);
        let operation = match rng.random_range(0..3) {
            0 => Operation::Read(None),
            1 => Operation::Write(value),
            _ => Operation::Cas(value, rng.random_range(0..shape.values)),
        };
        if !matches!(operation, Operation::Read(_)) && rng.random_range(0..100) < shape.unknown {
            let effect = began + rng.random_range(1..shape.longest * 20);
            planned.push((effect, began, None, operation));
        } else {
            planned.push((rng.random_range(began + 1..=ended), began, Some(ended), operation));
        }
    }
    planned.sort_by_key(|(effect, ..)| *effect);
    let mut state = None;
    let mut operations = Vec::new();
    for (_, began, ended, operation) in planned {
        let operation = match operation {
            Operation::Read(_) => Operation::Read(state),
            Operation::Cas(old, new) if state != Some(old) => {
                if ended.is_none() {
                    operations.push(open(Operation::Cas(old, new), began));
                }
                continue; // a failed CAS is omitted
            }
            write => write,
        };
        state = Register.apply(&state, &operation).expect("legal by construction");
        operations.push(TimedOp { operation, began, ended });
    }
    operations.sort_by_key(|timed| timed.began);
    operations
}

/// Decides linearizability by trying every order that real time allows.
fn brute_force(state: Option<i64>, left: &Operations) -> bool {
    let horizon = left.iter().filter_map(|timed| timed.ended).min();
    let Some(horizon) = horizon else { return true };
    (0..left.len()).filter(|i| left[*i].began <= horizon).any(|i| {
        let mut rest = left.clone();
        let next = rest.remove(i);
        Register.apply(&state, &next.operation).is_some_and(|state| brute_force(state, &rest))
    })
}

fn is_linearizable(operations: &Operations) -> bool {
    match linearize(&Register, operations, LIMIT) {
        Analysis::Linearizable => true,
        Analysis::Violated(proof) => {
            assert_valid_prefix(&proof, operations);
            false
        }
        Analysis::Unknown(reason) => panic!("{reason}"),
    }
}

/// Asserts that a counterexample's prefix is legal and respects real time.
#[track_caller]
fn assert_valid_prefix(proof: &Counterexample, operations: &Operations) {
    let mut state = Register.initial();
    for (i, index) in proof.longest.iter().enumerate() {
        let next = &operations[*index];
        state = Register.apply(&state, &next.operation).expect("illegal prefix");
        let later = proof.longest[i + 1..].iter().filter_map(|index| operations[*index].ended);
        assert!(later.into_iter().all(|ended| ended >= next.began), "{proof:?}");
    }
    assert_eq!(format!("{state:?}"), proof.state);
    assert!(!proof.longest.contains(&proof.stuck) && proof.next.contains(&proof.stuck));
}

#[test]
fn accepts_random_register_histories() {
    for seed in 0..400 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (processes, unknown) = (rng.random_range(1..10), rng.random_range(0..20));
        let shape = Shape { operations: 60, processes, values: 5, unknown, longest: 60 };
        let operations = generate(shape, &mut rng);
        assert!(is_linearizable(&operations), "seed {seed}: {operations:?}");
    }
}

#[test]
fn matches_brute_force_on_small_histories() {
    let mut counts = [0, 0];
    for seed in 0..6000 {
        let mut rng = StdRng::seed_from_u64(seed);
        let shape = Shape { operations: 9, processes: 4, values: 3, unknown: 20, longest: 40 };
        let mut operations = generate(shape, &mut rng);
        for _ in 0..rng.random_range(0..3) {
            mutate(&mut operations, &mut rng);
        }
        let expected = brute_force(None, &operations);
        counts[usize::from(expected)] += 1;
        assert_eq!(is_linearizable(&operations), expected, "seed {seed}: {operations:?}");
    }
    assert!(counts.iter().all(|count| *count > 1000), "unbalanced outcomes: {counts:?}");
}

fn mutate(operations: &mut Operations, rng: &mut StdRng) {
    if operations.len() < 2 {
        return;
    }
    let i = rng.random_range(0..operations.len());
    let value = rng.random_range(0..3);
    match rng.random_range(0..4) {
        0 => operations[i].operation = Operation::Read((value > 0).then_some(value)),
        1 => operations[i].operation = Operation::Write(value),
        2 => {
            let other = rng.random_range(0..operations.len());
            let swapped = operations[other].operation.clone();
            operations[other].operation = std::mem::replace(&mut operations[i].operation, swapped);
        }
        _ => {
            operations.remove(i);
        }
    }
}

#[test]
fn decides_300_operations_from_10_processes() {
    for (seed, longest, unknown) in [(1, 40, 2), (2, 90, 5), (3, 200, 10), (4, 400, 10)] {
        let mut rng = StdRng::seed_from_u64(seed);
        let shape = Shape { operations: 300, processes: 10, values: 5, unknown, longest };
        let mut operations = generate(shape, &mut rng);
        assert!(is_linearizable(&operations), "seed {seed}");
        // An impossible read near the end forces the search through everything before it.
        let last = operations.iter().rposition(|timed| timed.ended.is_some()).unwrap();
        operations[last].operation = Operation::Read(Some(77));
        assert!(!is_linearizable(&operations), "seed {seed}");
    }
}

#[test]
fn detects_stale_read_in_long_histories() {
    for seed in 0..50 {
        let mut rng = StdRng::seed_from_u64(seed);
        let shape = Shape { operations: 300, processes: 10, values: 5, unknown: 3, longest: 80 };
        let mut operations = generate(shape, &mut rng);
        let after = operations.iter().map(|timed| timed.began).max().unwrap() + 100_000;
        // The last read returns something other than what was just written.
        let (written, other) = *[(1, 2), (3, 4), (0, 3)].choose(&mut rng).unwrap();
        operations.retain(|timed| timed.ended.is_some());
        operations.push(done(Operation::Write(written), after, after + 5));
        operations.push(done(Operation::Read(Some(other)), after + 10, after + 15));
        assert!(!is_linearizable(&operations), "seed {seed}");
    }
}

#[test]
fn handles_many_indeterminate_operations() {
    let mut operations: Operations =
        (0..60).map(|i| open(Operation::Write(i % 30), i as Nanos)).collect();
    for (i, value) in (0..30).rev().chain(0..30).enumerate() {
        let began = 1000 + i as Nanos * 10;
        operations.push(done(Operation::Read(Some(value)), began, began + 5));
    }
    assert!(is_linearizable(&operations));
    let began = 5000;
    operations.push(done(Operation::Read(Some(3)), began, began + 5));
    assert!(!is_linearizable(&operations), "both writes of 3 were already consumed");
}

#[test]
fn timeout_is_unknown() {
    let mut operations: Operations =
        (0..400).map(|i| done(Operation::Write(i), 1 + i as Nanos, 1_000_000)).collect();
    operations.push(done(Operation::Read(Some(-1)), 2_000_000, 2_000_001));
    let result = linearize(&Register, &operations, Duration::from_millis(50));
    assert!(matches!(result, Analysis::Unknown(_)), "{result:?}");
}

#[test]
fn checks_mutex_model() {
    let check = |operations: &[(bool, Nanos, Nanos)]| {
        let timed = |(operation, began, ended): &(bool, Nanos, Nanos)| TimedOp {
            operation: *operation,
            began: *began,
            ended: Some(*ended),
        };
        let operations: Vec<TimedOp<bool>> = operations.iter().map(timed).collect();
        linearize(&Mutex, &operations, LIMIT) == Analysis::Linearizable
    };
    assert!(check(&[(true, 1, 2), (false, 3, 6), (true, 4, 8)]));
    assert!(!check(&[(true, 1, 2), (true, 3, 4), (false, 5, 6)]));
}

#[test]
fn checks_set_model() {
    let check = |second: &[i64]| {
        let read = |elements: &[i64]| SetOp::Read(elements.iter().copied().collect());
        let timed = |operation, began, ended| TimedOp { operation, began, ended };
        let operations = [
            timed(SetOp::Add(1), 1, Some(5)),
            timed(SetOp::Add(2), 2, None),
            timed(read(&[1]), 6, Some(9)),
            timed(read(second), 10, Some(19)),
        ];
        linearize(&Set, &operations, LIMIT) == Analysis::Linearizable
    };
    assert!(check(&[1]) && check(&[1, 2]));
    assert!(!check(&[]) && !check(&[2]));
}
