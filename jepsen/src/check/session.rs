//! Session checkers: read-your-writes and monotonic reads per process, and monotonic serializable
//! reads per member.

use std::collections::{BTreeMap, HashMap};

use serde::Deserialize;

use super::{
    CheckResult, Findings,
    findings::{by_start, show},
};
use crate::history::{History, Kind, MemberIndex, Nanos, Op, Process};

/// One client's view of one key.
#[derive(Default)]
struct View<'a> {
    /// Lowest value the client may read from now on, and the op that established it.
    min: Option<(i64, &'a Op)>,
}

/// Checks `write` and `read` ops. Assumes stored values only increase: a late indeterminate write
/// must not overwrite a higher value.
pub fn check(history: &History) -> CheckResult {
    let mut findings = Findings::new("session");
    let mut views: HashMap<(Process, &str), View<'_>> = HashMap::new();
    let mut written: HashMap<(&str, i64), Nanos> = HashMap::new();
    let ops = by_start(&history.ops);
    for op in ops.iter().filter(|op| op.f == "write" && op.kind != Kind::Fail) {
        if let (Some(key), Some(value)) = (findings.key(op), findings.value(op)) {
            written.entry((key, value)).or_insert(op.began);
        }
    }
    for op in ops {
        let Some(key) = findings.key(op) else { continue };
        let view = views.entry((op.process, key)).or_default();
        match (op.f.as_str(), op.kind) {
            ("write", Kind::Ok) => view.write(op, &mut findings),
            ("read", Kind::Ok) => {
                let Some(value) = findings.result::<Option<i64>>(op) else { continue };
                view.read(value, op, &mut findings);
                let is_written = value.is_none_or(|value| {
                    written.get(&(key, value)).is_some_and(|began| *began <= op.ended)
                });
                findings.ensure(is_written, || format!("read of an unwritten value: {}", show(op)));
            }
            ("read" | "write", Kind::Fail | Kind::Info) => {}
            _ => findings.unexpected(op),
        }
    }
    findings.note(format!("{} (process, key) pairs", views.len()));
    findings.finish()
}

impl<'a> View<'a> {
    fn write(&mut self, op: &'a Op, findings: &mut Findings) {
        let Some(value) = findings.value(op) else { return };
        if let Some((min, prev)) = self.min
            && min > value
        {
            let prev = show(prev);
            findings.unknown(format!("values must increase: {prev}, then {}", show(op)));
        }
        self.min = Some((value, op));
    }

    fn read(&mut self, value: Option<i64>, op: &'a Op, findings: &mut Findings) {
        findings.add_checked(1);
        match (self.min, value) {
            (Some((min, prev)), value) if value.is_none_or(|value| value < min) => {
                let anomaly = if prev.f == "write" { "missed own write" } else { "non-monotonic" };
                findings.violated(format!("{anomaly}:\n  {}\n  {}", show(prev), show(op)));
            }
            (_, Some(value)) => self.min = Some((value, op)),
            (_, None) => {}
        }
    }
}

/// Result of a serializable read.
#[derive(Clone, Copy, Deserialize)]
struct LocalRead {
    #[serde(rename = "mod")]
    modified: i64,
    revision: i64,
}

/// Checks that the revisions of one client's serializable reads from one member never decrease,
/// even if that member restarts or is replaced. The replay checker verifies the values.
pub fn check_serializable(history: &History) -> CheckResult {
    let mut findings = Findings::new("serializable");
    let mut last: BTreeMap<(Process, MemberIndex), (LocalRead, &Op)> = BTreeMap::new();
    for op in by_start(&history.ops) {
        if op.kind != Kind::Ok || op.f != "read" {
            continue;
        }
        let Some(read) = findings.result::<LocalRead>(op) else { continue };
        findings.add_checked(1);
        findings.ensure(read.modified <= read.revision, || {
            format!("mod revision is in the future: {}", show(op))
        });
        if let Some((before, earlier)) = last.insert((op.process, op.member), (read, op))
            && before.revision > read.revision
        {
            let (earlier, op) = (show(earlier), show(op));
            findings.violated(format!("non-monotonic read:\n  {earlier}\n  {op}"));
        }
    }
    findings.finish()
}

#[cfg(test)]
mod tests {
    use rand::RngExt;
    use serde_json::json;

    use super::*;
    use crate::check::{
        Verdict,
        fixtures::{fail, fault, info, mutated, ok, sequence, simulate, unknown, valid, violated},
    };

    fn write(value: i64) -> Op {
        ok("write", json!(value), json!(null)).on("s1")
    }

    fn read(value: i64) -> Op {
        ok("read", json!(null), json!(value)).on("s1")
    }

    fn local(modified: i64, revision: i64) -> Op {
        let result = json!({"value": 1, "mod": modified, "revision": revision});
        ok("read", json!(null), result).on("s1")
    }

    fn valid_ops() -> Vec<Op> {
        vec![
            ok("read", json!(null), json!(null)).on("s1"),
            write(1),
            read(1),
            write(2).by(1),
            read(1).by(2),
            read(2),
            info("write", json!(3)).on("s1").by(1),
            read(2),
            read(3),
            fail("write", json!(4)).on("s1"),
            read(3),
        ]
    }

    #[test]
    fn accepts_valid_history() {
        valid(check(&sequence(valid_ops())));
    }

    #[test]
    fn detects_every_mutation() {
        let check = |i: usize, op: Op, want: &str| {
            violated(check(&mutated(valid_ops(), i, op)), want);
        };
        check(2, ok("read", json!(null), json!(null)).on("s1"), "missed own write");
        check(7, read(1), "non-monotonic");
        check(10, read(2), "non-monotonic");
        check(10, read(4), "unwritten value");
        check(10, read(99), "unwritten value");
        check(0, read(1), "unwritten value");
        check(3, read(1).by(1), "unwritten value"); // replaces the write of 2
    }

    #[test]
    fn detects_lagging_reads_in_random_histories() {
        let mut detected = 0;
        for seed in 0..50 {
            let run = |lag: usize| {
                let generate = |rng: &mut rand::rngs::StdRng, i| match rng.random_bool(0.4) {
                    true => ("write", Some("s1".into()), json!(i)),
                    false => ("read", Some("s1".into()), json!(null)),
                };
                // Reject lower values, so that late writes are harmless. Every other read lags by
                // `lag` writes.
                simulate::<Vec<i64>>(seed, generate, |values, op, i| match op.value.as_i64() {
                    Some(value) if values.last().is_some_and(|last| *last > value) => None,
                    Some(value) => {
                        values.push(value);
                        Some(json!(null))
                    }
                    None => Some(json!(values.iter().rev().nth(i as usize % 2 * lag))),
                })
            };
            valid(check(&run(0)));
            detected += usize::from(matches!(check(&run(9)).verdict, Verdict::Violated(_)));
        }
        assert_eq!(detected, 50);
    }

    #[test]
    fn malformed_history_is_unknown() {
        unknown(check(&sequence(vec![write(2), write(1), read(1)])), "values must increase");
        unknown(check(&sequence(vec![ok("read", json!(null), json!(1))])), "no key");
        unknown(check(&sequence(vec![write(2)])), "nothing");
    }

    #[test]
    fn serializable_reads_are_monotonic_per_connection() {
        valid(check_serializable(&sequence(vec![local(3, 5), local(3, 5), local(6, 7)])));
        valid(check_serializable(&sequence(vec![local(3, 5), local(3, 4).by(1)])));
        violated(check_serializable(&sequence(vec![local(3, 5), local(3, 4)])), "non-monotonic");
        violated(check_serializable(&sequence(vec![local(6, 5)])), "future");
        unknown(check_serializable(&sequence(vec![])), "nothing");
    }

    #[test]
    fn regression_is_a_violation_after_a_restart_too() {
        let reconnect = vec![local(3, 5), fail("read", json!(null)).on("s1"), local(3, 4)];
        let mut history = sequence(reconnect);
        history.faults = vec![fault("kill", &[0], 7, 10)];
        violated(check_serializable(&history), "non-monotonic");
    }
}
