//! Lock checker: every add made under the lock appears exactly once in the final read, and fenced
//! adds follow the lock acquisition order.

use std::collections::{BTreeMap, HashMap, HashSet};

use serde::Deserialize;

use super::{
    CheckResult, Findings,
    findings::{by_start, show},
};
use crate::history::{History, Kind, Op};

/// Result of an acquire: the lock key and its create revision.
#[derive(Deserialize)]
struct AcquireResult {
    key: String,
    revision: i64,
}

/// Result of a fenced add: the lock's create revision and the add's own revision.
#[derive(Clone, Copy, Deserialize)]
struct FencedAdd {
    lock: i64,
    revision: i64,
}

/// Checks adds fenced on the existence of the lock key. No update may be lost.
pub fn check(history: &History) -> CheckResult {
    let mut findings = Findings::new("lock");
    check_adds(history, &mut findings);
    check_order(history, &mut findings);
    check_acquires(history, &mut findings);
    findings.finish()
}

/// Checks read-modify-write adds protected only by the lock. A lease-based lock cannot guarantee
/// mutual exclusion, so violations are expected when processes pause.
pub fn check_unfenced(history: &History) -> CheckResult {
    let mut findings = Findings::new("lock, unfenced");
    check_adds(history, &mut findings);
    check_acquires(history, &mut findings);
    findings.finish()
}

/// Checks that each final read has every acknowledged add, with no duplicate, failed or unexpected
/// elements.
fn check_adds(history: &History, findings: &mut Findings) {
    let mut added: BTreeMap<i64, &Op> = BTreeMap::new();
    for op in history.ops.iter().filter(|op| op.f == "add") {
        let Some(value) = findings.value(op) else { continue };
        if let Some(other) = added.insert(value, op) {
            findings.unknown(format!("two adds of {value}: {}, {}", show(other), show(op)));
        }
    }
    let is_final = |op: &&Op| op.f == "final-read" && op.kind == Kind::Ok;
    let mut final_reads = history.ops.iter().filter(is_final).peekable();
    if final_reads.peek().is_none() {
        findings.unknown("there is no final read".into());
    }
    for read in final_reads {
        let Some(elements) = findings.result::<Vec<i64>>(read) else { continue };
        let mut seen = HashSet::new();
        for element in elements {
            findings.ensure(seen.insert(element), || format!("{element} is duplicated"));
            let is_possible = added.get(&element).is_some_and(|add| add.kind != Kind::Fail);
            findings.ensure(is_possible, || match added.get(&element) {
                Some(add) => format!("{element} is unexpected: {}", show(add)),
                None => format!("{element} was never added"),
            });
        }
        let acknowledged = |add: &Op| add.kind == Kind::Ok && add.ended < read.began;
        for (value, add) in added.iter().filter(|(_, add)| acknowledged(add)) {
            findings.add_checked(1);
            findings.ensure(seen.contains(value), || format!("{value} is lost: {}", show(add)));
        }
    }
    let count = |kind| added.values().filter(|add| add.kind == kind).count();
    findings.note(format!(
        "{} adds acknowledged, {} failed, {} unknown",
        count(Kind::Ok),
        count(Kind::Fail),
        count(Kind::Info)
    ));
}

/// Checks that lock revisions never decrease in add order: a process cannot add after another has
/// acquired the lock.
fn check_order(history: &History, findings: &mut Findings) {
    let mut fenced: Vec<(FencedAdd, &Op)> = Vec::new();
    for op in history.ops.iter().filter(|op| op.f == "add" && op.kind == Kind::Ok) {
        fenced.extend(findings.result::<FencedAdd>(op).map(|result| (result, op)));
    }
    fenced.sort_by_key(|(add, _)| add.revision);
    for pair in fenced.windows(2) {
        let ((before, first), (after, second)) = (pair[0], pair[1]);
        findings.ensure(before.revision != after.revision, || {
            format!("two adds at one revision:\n  {}\n  {}", show(first), show(second))
        });
        findings.ensure(before.lock <= after.lock, || {
            format!("an add under an older lock:\n  {}\n  {}", show(first), show(second))
        });
    }
    for (add, op) in fenced {
        findings.ensure(add.lock < add.revision, || {
            format!("an add before its lock was taken: {}", show(op))
        });
    }
}

/// Checks that lock revisions are unique and consistent with real-time order.
fn check_acquires(history: &History, findings: &mut Findings) {
    let mut keys: HashMap<i64, (String, &Op)> = HashMap::new();
    let mut acquires = Vec::new();
    for op in by_start(&history.ops) {
        if op.f != "acquire" || op.kind != Kind::Ok {
            continue;
        }
        let Some(acquired) = findings.result::<AcquireResult>(op) else { continue };
        let (key, source) =
            keys.entry(acquired.revision).or_insert_with(|| (acquired.key.clone(), op));
        findings.ensure(*key == acquired.key, || {
            format!("two locks at one revision:\n  {}\n  {}", show(source), show(op))
        });
        acquires.push((op, acquired.revision));
    }
    let mut by_end = acquires.clone();
    by_end.sort_by_key(|(op, _)| op.ended);
    for (op, revision) in &acquires {
        let count = by_end.partition_point(|(earlier, _)| earlier.ended < op.began);
        let highest = by_end[..count].iter().max_by_key(|(_, revision)| revision);
        if let Some((earlier, _)) = highest.filter(|(_, highest)| highest > revision) {
            let (earlier, op) = (show(earlier), show(op));
            findings.violated(format!("lock acquired out of order:\n  {earlier}\n  {op}"));
        }
    }
    findings.note(format!("lock acquired {} times", acquires.len()));
}

#[cfg(test)]
mod tests {
    use rand::RngExt;
    use serde_json::{Value, json};

    use super::*;
    use crate::check::fixtures::{
        fail, info, mutated, ok, sequence, simulate, unknown, valid, violated,
    };

    fn acquire(revision: i64) -> Op {
        let key = format!("lock/{revision}");
        ok("acquire", json!(null), json!({"key": key, "revision": revision}))
    }

    fn add(value: i64, lock: i64, revision: i64) -> Op {
        ok("add", json!(value), json!({"lock": lock, "revision": revision}))
    }

    fn release() -> Op {
        ok("release", json!(null), json!(null))
    }

    fn last(elements: Value) -> Op {
        ok("final-read", json!(null), elements)
    }

    fn valid_ops() -> Vec<Op> {
        vec![
            acquire(5),
            add(1, 5, 6),
            info("add", json!(2)),
            release(),
            acquire(8).by(1),
            add(3, 8, 10).by(1),
            fail("add", json!(4)),
            last(json!([3, 1])),
        ]
    }

    #[test]
    fn accepts_valid_history() {
        valid(check(&sequence(valid_ops())));
        valid(check_unfenced(&sequence(valid_ops())));
        let mut ops = valid_ops();
        ops[7] = last(json!([1, 2, 3]));
        valid(check(&sequence(ops)));
    }

    #[test]
    fn detects_every_mutation() {
        let check = |i: usize, op: Op, want: &str| {
            violated(check(&mutated(valid_ops(), i, op)), want);
        };
        check(7, last(json!([3])), "1 is lost");
        check(7, last(json!([3, 1, 3])), "3 is duplicated");
        check(7, last(json!([3, 1, 4])), "4 is unexpected: process 0");
        check(7, last(json!([3, 1, 9])), "never added");
        check(1, add(1, 5, 11), "an add under an older lock");
        check(1, add(1, 5, 10), "two adds at one revision");
        check(5, add(3, 8, 7), "an add before its lock was taken");
        check(4, acquire(4), "lock acquired out of order");
        let duplicate = ok("acquire", json!(null), json!({"key": "lock/other", "revision": 5}));
        check(4, duplicate, "two locks at one revision");
    }

    #[test]
    fn accepts_random_histories() {
        for seed in 0..50 {
            let generate = |rng: &mut rand::rngs::StdRng, i: usize| match i {
                0..270 if rng.random_bool(0.2) => ("acquire", None, json!(null)),
                0..270 => ("add", None, json!(i)),
                _ => ("final-read", None, json!(null)),
            };
            // Every acquire succeeds. Adds from every third process are rejected.
            let history = simulate::<(i64, Vec<i64>)>(seed, generate, |state, op, revision| {
                let (lock, elements) = state;
                match op.f.as_str() {
                    "acquire" => {
                        *lock = revision;
                        Some(json!({"key": format!("lock/{lock}"), "revision": lock}))
                    }
                    "add" if op.process % 3 > 0 && *lock > 0 => {
                        elements.extend(op.value.as_i64());
                        Some(json!({"lock": lock, "revision": revision}))
                    }
                    "add" => None,
                    _ => Some(json!(elements)),
                }
            });
            valid(check(&history));
        }
    }

    #[test]
    fn accepts_concurrent_acquires_in_any_order() {
        let mut ops = valid_ops();
        ops[0] = acquire(9).at(1, 6);
        ops[1] = add(1, 9, 11);
        ops[4] = acquire(8).by(1).at(2, 5);
        let ops = [&ops[..1], &ops[4..6], &ops[1..2], &[last(json!([1, 3]))]].concat();
        valid(check(&sequence(ops)));
    }

    #[test]
    fn detects_unfenced_lost_update() {
        let add = |value: i64| ok("add", json!(value), json!(null));
        let ops = vec![acquire(5), acquire(7).by(1), add(1), add(2).by(1), last(json!([2]))];
        violated(check_unfenced(&sequence(ops)), "1 is lost");
    }

    #[test]
    fn missing_final_read_is_unknown() {
        let mut ops = valid_ops();
        ops.pop();
        unknown(check(&sequence(ops)), "no final read");
        unknown(check(&sequence(vec![last(json!([]))])), "nothing");
        let bare = vec![ok("add", json!(1), json!(null)), last(json!([1]))];
        unknown(check(&sequence(bare)), "result");
    }
}
