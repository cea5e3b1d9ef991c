//! Register checker: single-key reads, writes and CAS must be linearizable, judged by real time
//! alone. Versions must also increase with each modification, as in etcd.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use serde::Deserialize;

use super::{
    CheckResult, Findings,
    findings::show,
    wgl::{Analysis, Counterexample, Model, TimedOp, linearize},
};
use crate::history::{History, Kind, Op};

/// Time limit for all keys together. A key with 300 operations takes milliseconds.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Time limit for one key.
const KEY_TIMEOUT: Duration = Duration::from_secs(30);

/// Number of trailing ops of the longest linearization shown in a counterexample.
const MAX_SHOWN: usize = 12;

/// Model of a single register, initially absent.
#[derive(Clone, Debug)]
pub struct Register;

#[derive(Clone, Debug, PartialEq)]
pub enum Operation {
    Read(Option<i64>),
    Write(i64),
    /// Expected value and new value.
    Cas(i64, i64),
}

impl Model for Register {
    type Operation = Operation;
    type State = Option<i64>;

    fn initial(&self) -> Option<i64> {
        None
    }

    fn apply(&self, state: &Option<i64>, operation: &Operation) -> Option<Option<i64>> {
        match operation {
            Operation::Read(value) => (value == state).then_some(*state),
            Operation::Write(value) => Some(Some(*value)),
            Operation::Cas(old, new) => (*state == Some(*old)).then_some(Some(*new)),
        }
    }

    fn is_read(&self, operation: &Operation) -> bool {
        match operation {
            Operation::Read(_) => true,
            Operation::Write(_) => false,
            Operation::Cas(old, new) => old == new,
        }
    }
}

/// Result of a read.
#[derive(Debug, Deserialize)]
struct Read {
    value: Option<i64>,
    version: i64,
    #[serde(rename = "mod")]
    modified: i64,
}

#[derive(Default)]
struct KeyHistory<'a> {
    operations: Vec<TimedOp<Operation>>,
    /// History op for each entry of `operations`.
    ops: Vec<&'a Op>,
    reads: Vec<(Read, &'a Op)>,
}

pub fn check(history: &History) -> CheckResult {
    let mut findings = Findings::new("register");
    let mut keys: BTreeMap<&str, KeyHistory<'_>> = BTreeMap::new();
    for op in &history.ops {
        if let Some(key) = findings.key(op) {
            record(op, keys.entry(key).or_default(), &mut findings);
        }
    }
    let start = Instant::now();
    for (name, key) in &mut keys {
        check_versions(name, &mut key.reads, &mut findings);
        let limit = TIMEOUT.saturating_sub(start.elapsed()).min(KEY_TIMEOUT);
        match linearize(&Register, &key.operations, limit) {
            Analysis::Linearizable => {}
            Analysis::Unknown(reason) => findings.unknown(format!("{name}: {reason}")),
            Analysis::Violated(proof) => findings.violated(describe(name, &proof, &key.ops)),
        }
        findings.add_checked(key.operations.len());
    }
    let largest = keys.values().map(|key| key.operations.len()).max().unwrap_or(0);
    findings.note(format!("{} keys, at most {largest} operations each", keys.len()));
    findings.finish()
}

/// Adds an op to its key's history, unless it had no effect and observed nothing.
fn record<'a>(op: &'a Op, key: &mut KeyHistory<'a>, findings: &mut Findings) {
    let operation = match (op.f.as_str(), op.kind) {
        (_, Kind::Fail) | ("read", Kind::Info) => None,
        ("read", Kind::Ok) => findings.result::<Read>(op).map(|read| {
            let value = read.value;
            key.reads.push((read, op));
            Operation::Read(value)
        }),
        ("write", Kind::Ok | Kind::Info) => findings.value(op).map(Operation::Write),
        ("cas", Kind::Ok | Kind::Info) => {
            findings.value(op).map(|(old, new)| Operation::Cas(old, new))
        }
        _ => {
            findings.unexpected(op);
            None
        }
    };
    if let Some(operation) = operation {
        let ended = (op.kind == Kind::Ok).then_some(op.ended);
        key.operations.push(TimedOp { operation, began: op.began, ended });
        key.ops.push(op);
    }
}

/// Checks that reads with equal mod revisions agree, and that a later mod revision has a higher
/// version, by at most the revision difference.
fn check_versions(name: &str, reads: &mut [(Read, &Op)], findings: &mut Findings) {
    reads.sort_by_key(|(read, op)| (read.modified, op.began));
    for pair in reads.windows(2) {
        let ((before, first), (after, second)) = (&pair[0], &pair[1]);
        let holds = if before.modified == after.modified {
            before.version == after.version && before.value == after.value
        } else {
            let delta = after.version - before.version;
            delta > 0 && delta <= after.modified - before.modified
        };
        findings.ensure(holds, || {
            format!("{name}: version mismatch:\n  {}\n  {}", show(first), show(second))
        });
    }
}

fn describe(name: &str, proof: &Counterexample, ops: &[&Op]) -> String {
    let hidden = proof.longest.len().saturating_sub(MAX_SHOWN);
    let mut lines = vec![format!(
        "{name} is not linearizable: {} of {} operations can be ordered, ending with",
        proof.longest.len(),
        ops.len()
    )];
    lines.extend(proof.longest[hidden..].iter().map(|i| format!("  {}", show(ops[*i]))));
    lines.push(format!("the register is then {}; cannot linearize", proof.state));
    lines.push(format!("  {}", show(ops[proof.stuck])));
    let others: Vec<&usize> = proof.next.iter().filter(|i| **i != proof.stuck).collect();
    if !others.is_empty() {
        lines.push("nor make progress with any concurrent operation:".into());
        lines.extend(others.iter().map(|i| format!("  {}", show(ops[**i]))));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::check::fixtures::{fail, info, mutated, ok, sequence, unknown, valid, violated};

    fn read(value: Value, version: i64, modified: i64) -> Op {
        let result = json!({"value": value, "version": version, "mod": modified});
        ok("read", json!(null), result).on("r1")
    }

    fn write(value: i64) -> Op {
        ok("write", json!(value), json!(null)).on("r1")
    }

    fn cas(old: i64, new: i64) -> Op {
        ok("cas", json!([old, new]), json!(null)).on("r1")
    }

    fn valid_ops() -> Vec<Op> {
        vec![
            read(json!(null), 0, 0),
            write(3),
            read(json!(3), 1, 2),
            cas(3, 4),
            fail("cas", json!([3, 1])).on("r1"),
            read(json!(4), 2, 7),
            write(3),
            read(json!(3), 3, 9),
        ]
    }

    #[test]
    fn accepts_valid_history() {
        valid(check(&sequence(valid_ops())));
    }

    #[test]
    fn detects_every_mutation() {
        let check = |i: usize, op: Op, want: &str| {
            violated(super::check(&mutated(valid_ops(), i, op)), want);
        };
        check(5, read(json!(3), 1, 2), "cannot linearize"); // stale
        check(5, read(json!(1), 2, 7), "cannot linearize"); // failed CAS is visible
        check(7, read(json!(0), 3, 9), "cannot linearize"); // never written
        check(7, read(json!(null), 0, 0), "cannot linearize"); // lost
        check(3, cas(2, 4), "cannot linearize"); // wrong expected value
        check(7, read(json!(3), 2, 9), "version mismatch");
        check(7, read(json!(3), 5, 9), "version mismatch");
        check(7, read(json!(3), 2, 7), "version mismatch");
    }

    #[test]
    fn detects_reordered_ops() {
        let mut ops = valid_ops();
        ops.swap(1, 3);
        violated(check(&sequence(ops)), "r1 is not linearizable: 1 of 7");
    }

    #[test]
    fn indeterminate_write_applies_at_most_once() {
        let late = |mut rest: Vec<Op>| {
            let mut ops = vec![write(1), info("write", json!(2)).on("r1").by(1)];
            ops.append(&mut rest);
            check(&sequence(ops))
        };
        valid(late(vec![read(json!(1), 1, 2), read(json!(2), 2, 3)]));
        valid(late(vec![read(json!(1), 1, 2), read(json!(1), 1, 2)]));
        let twice = vec![read(json!(2), 2, 3), write(1), read(json!(2), 4, 5)];
        violated(late(twice), "cannot linearize");
    }

    #[test]
    fn keys_are_checked_independently() {
        let mut ops = valid_ops();
        ops.push(Op { key: Some("r2".into()), ..read(json!(7), 1, 4) });
        violated(check(&sequence(ops)), "r2 is not linearizable: 0 of 1");
    }

    #[test]
    fn malformed_history_is_unknown() {
        unknown(check(&sequence(vec![ok("pop", json!(null), json!(1)).on("r1")])), "pop");
        unknown(check(&sequence(vec![ok("read", json!(null), json!(1)).on("r1")])), "result");
        unknown(check(&sequence(vec![fail("write", json!(1)).on("r1")])), "nothing");
    }
}
