//! History builders and assertions for checker tests.

use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::Value;

use super::{CheckResult, Verdict};
use crate::history::{Fault, History, Kind, MemberIndex, Nanos, Op};

/// Returns a successful op by process 0, without timestamps. Adjust it with the methods below.
pub(crate) fn ok(f: &str, value: Value, result: Value) -> Op {
    Op {
        process: 0,
        member: 0,
        f: f.into(),
        key: None,
        value,
        began: 0,
        ended: 0,
        kind: Kind::Ok,
        result,
        revision: 0,
        error: String::new(),
    }
}

pub(crate) fn fail(f: &str, value: Value) -> Op {
    Op { kind: Kind::Fail, error: "refused".into(), ..ok(f, value, Value::Null) }
}

pub(crate) fn info(f: &str, value: Value) -> Op {
    Op { kind: Kind::Info, error: "timed out".into(), ..ok(f, value, Value::Null) }
}

impl Op {
    pub(crate) fn by(self, process: u64) -> Op {
        Op { process, ..self }
    }

    pub(crate) fn on(self, key: &str) -> Op {
        Op { key: Some(key.into()), ..self }
    }

    pub(crate) fn at(self, began: Nanos, ended: Nanos) -> Op {
        Op { began, ended, ..self }
    }

    pub(crate) fn revision(self, revision: i64) -> Op {
        Op { revision, ..self }
    }
}

/// Builds a sequential history: the first op spans 1..6, the second 11..16, and so on. Ops with
/// explicit timestamps keep them.
pub(crate) fn sequence(ops: Vec<Op>) -> History {
    let schedule = |(i, op): (usize, Op)| match (op.began, op.ended) {
        (0, 0) => op.at(i as u64 * 10 + 1, i as u64 * 10 + 6),
        _ => op,
    };
    let ops = ops.into_iter().enumerate().map(schedule).collect();
    History { ops, ..History::default() }
}

#[track_caller]
pub(crate) fn valid(result: CheckResult) {
    assert_eq!(result.verdict, Verdict::Valid);
    assert!(result.checked > 0);
}

/// Asserts a violation whose evidence contains `want`.
#[track_caller]
pub(crate) fn violated(result: CheckResult, want: &str) {
    match result.verdict {
        Verdict::Violated(proof) => assert!(proof.contains(want), "{proof}"),
        Verdict::Valid | Verdict::Unknown(_) => panic!("{result:?}"),
    }
}

/// Asserts an unknown verdict whose reason contains `want`.
#[track_caller]
pub(crate) fn unknown(result: CheckResult, want: &str) {
    match result.verdict {
        Verdict::Unknown(reason) => assert!(reason.contains(want), "{reason}"),
        Verdict::Valid | Verdict::Violated(_) => panic!("{result:?}"),
    }
}

/// Returns a fault that took effect, preserved a quorum and was followed by immediate recovery.
pub(crate) fn fault(name: &str, members: &[MemberIndex], began: Nanos, ended: Nanos) -> Fault {
    Fault {
        name: name.into(),
        members: members.to_vec(),
        detail: String::new(),
        began,
        ended,
        outage: 0,
        recovered: Some(ended + 1),
        evidence: Some("requests failed".into()),
        healthy: Vec::new(),
        quorum_lives: true,
        hit_leader: false,
    }
}

/// The `f`, key and value of an op to simulate.
pub(crate) type Invocation = (&'static str, Option<String>, Value);

/// Generates a linearizable history of 8 processes, in which each op takes effect at one instant
/// between its invocation and completion.
///
/// Of the non-read ops, 1 in 12 fails, and 1 in 12 is indeterminate and takes effect later or
/// never. `apply` returns the result, or `None` to reject the op. An op's revision counts effects.
pub(crate) fn simulate<State: Default>(
    seed: u64,
    generate: impl Fn(&mut StdRng, usize) -> Invocation,
    apply: impl Fn(&mut State, &Op, i64) -> Option<Value>,
) -> History {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut free_at: Vec<(Nanos, u64)> = (0..8).map(|process| (0, process)).collect();
    let mut planned = Vec::new();
    for i in 0..300 {
        let (f, key, value) = generate(&mut rng, i);
        let slot = rng.random_range(0..free_at.len());
        let (free, process) = free_at[slot];
        let began = free.max(i as Nanos * 10) + rng.random_range(1..10);
        let ended = began + rng.random_range(2..80);
        let mut op = Op { key, ..ok(f, value, Value::Null) }.by(process).at(began, ended);
        let mut effect = rng.random_range(began..=ended);
        if !f.contains("read") {
            (op.kind, effect) = match rng.random_range(0..24) {
                0 => (Kind::Info, Nanos::MAX),
                1 => (Kind::Info, began + rng.random_range(1..1000)),
                2 | 3 => (Kind::Fail, Nanos::MAX),
                _ => (Kind::Ok, effect),
            };
        }
        free_at[slot] = (ended, process + if op.kind == Kind::Info { 8 } else { 0 });
        planned.push((effect, op));
    }
    planned.sort_by_key(|(effect, _)| *effect);
    let mut state = State::default();
    for (i, (effect, op)) in planned.iter_mut().enumerate() {
        if *effect == Nanos::MAX {
            continue;
        }
        match apply(&mut state, op, i as i64 + 2) {
            Some(result) if op.kind == Kind::Ok => {
                op.result = result;
                op.revision = i as i64 + 2;
            }
            None if op.kind == Kind::Ok => op.kind = Kind::Fail,
            Some(_) | None => {}
        }
    }
    let mut ops: Vec<Op> = planned.into_iter().map(|(_, op)| op).collect();
    ops.sort_by_key(|op| op.ended);
    History { ops, ..History::default() }
}

/// Builds a sequential history with the op at index `i` replaced.
pub(super) fn mutated(mut ops: Vec<Op>, i: usize, op: Op) -> History {
    ops[i] = op;
    sequence(ops)
}
