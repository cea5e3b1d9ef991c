//! Counter checker: each read must lie between the bounds given by definite and possible adds.

use super::{
    CheckResult, Findings,
    findings::{by_start, show},
};
use crate::history::{History, Kind, Nanos, Op};

struct Add {
    amount: i64,
    began: Nanos,
    /// `None` if the outcome is unknown.
    acknowledged: Option<Nanos>,
}

impl Add {
    /// Returns whether the add definitely took effect before `at`.
    fn must_count(&self, at: Nanos) -> bool {
        self.acknowledged.is_some_and(|acknowledged| acknowledged < at)
    }

    fn may_count(&self, at: Nanos) -> bool {
        self.began <= at
    }
}

pub fn check(history: &History) -> CheckResult {
    let mut findings = Findings::new("counter");
    let mut adds = Vec::new();
    let mut reads = Vec::new();
    for op in by_start(&history.ops) {
        match (op.f.as_str(), op.kind) {
            ("add", Kind::Ok | Kind::Info) => {
                let acknowledged = (op.kind == Kind::Ok).then_some(op.ended);
                let amount = findings.value(op);
                adds.extend(amount.map(|amount| Add { amount, began: op.began, acknowledged }));
            }
            ("read" | "final-read", Kind::Ok) => {
                reads.extend(findings.result::<i64>(op).map(|count| (op, count)));
            }
            ("add" | "read" | "final-read", Kind::Fail | Kind::Info) => {}
            _ => findings.unexpected(op),
        }
    }
    for (op, count) in &reads {
        check_bounds(op, *count, &adds, &mut findings);
    }
    if adds.iter().all(|add| add.amount >= 0) {
        check_monotonic(&reads, &mut findings);
    }
    let unknown = adds.iter().filter(|add| add.acknowledged.is_none()).count();
    findings.note(format!("{} adds, {unknown} indeterminate", adds.len()));
    findings.finish()
}

fn check_bounds(op: &Op, count: i64, adds: &[Add], findings: &mut Findings) {
    findings.add_checked(1);
    let (mut min, mut max) = (0, 0);
    for add in adds.iter().filter(|add| add.may_count(op.ended)) {
        let is_definite = add.must_count(op.began);
        if is_definite || add.amount < 0 {
            min += add.amount;
        }
        if is_definite || add.amount > 0 {
            max += add.amount;
        }
    }
    findings.ensure((min..=max).contains(&count), || {
        format!("{count} is not between {min} and {max}: {}", show(op))
    });
}

/// Checks that reads are monotonic. Applies only if no add is negative.
fn check_monotonic(reads: &[(&Op, i64)], findings: &mut Findings) {
    let mut by_end: Vec<&(&Op, i64)> = reads.iter().collect();
    by_end.sort_by_key(|(op, _)| op.ended);
    let mut completed = by_end.into_iter().peekable();
    let mut highest: Option<&(&Op, i64)> = None;
    for (op, count) in reads {
        while let Some(read) = completed.next_if(|(earlier, _)| earlier.ended < op.began) {
            highest = highest.filter(|highest| highest.1 >= read.1).or(Some(read));
        }
        if let Some((earlier, before)) = highest.filter(|(_, before)| before > count) {
            let (earlier, op) = (show(earlier), show(op));
            findings.violated(format!("non-monotonic read after {before}:\n  {earlier}\n  {op}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::RngExt;
    use serde_json::json;

    use super::*;
    use crate::check::fixtures::{fail, info, ok, sequence, simulate, unknown, valid, violated};

    fn add(amount: i64) -> Op {
        ok("add", json!(amount), json!(null))
    }

    fn read(count: i64) -> Op {
        ok("read", json!(null), json!(count))
    }

    #[track_caller]
    fn assert_bounds(ops: Vec<Op>, possible: std::ops::RangeInclusive<i64>) {
        let check = |count| {
            let mut ops = ops.clone();
            ops.push(ok("final-read", json!(null), json!(count)));
            check(&sequence(ops))
        };
        let (min, max) = (*possible.start(), *possible.end());
        possible.for_each(|count| valid(check(count)));
        violated(check(min - 1), "is not between");
        violated(check(max + 1), "is not between");
    }

    #[test]
    fn counts_ok_adds_but_not_failed_adds() {
        assert_bounds(vec![add(3), add(4), fail("add", json!(9))], 7..=7);
        assert_bounds(vec![add(3), add(-5)], -2..=-2);
    }

    #[test]
    fn indeterminate_adds_widen_bounds() {
        assert_bounds(vec![add(3), info("add", json!(2))], 3..=5);
        assert_bounds(vec![add(3), info("add", json!(-2)), info("add", json!(1))], 1..=4);
    }

    #[test]
    fn concurrent_adds_may_count_but_future_adds_may_not() {
        let read = |began, ended, count| {
            check(&sequence(vec![
                add(2).at(10, 20),
                add(-4).at(30, 40),
                read(count).at(began, ended),
            ]))
        };
        valid(read(5, 15, 0));
        valid(read(5, 15, 2));
        violated(read(21, 25, 0), "is not between 2 and 2");
        violated(read(1, 5, 2), "is not between 0 and 0");
        violated(read(41, 50, 2), "is not between -2 and -2");
        valid(read(35, 50, 2));
        valid(read(1, 50, -4));
    }

    #[test]
    fn accepts_random_histories() {
        for seed in 0..100 {
            let history = simulate::<i64>(
                seed,
                |rng, _| match rng.random_bool(0.5) {
                    true => {
                        let min = if seed % 2 == 0 { 0 } else { -5 };
                        ("add", None, json!(rng.random_range(min..6)))
                    }
                    false => ("read", None, json!(null)),
                },
                |count, op, _| {
                    *count += op.value.as_i64().unwrap_or(0);
                    Some(json!(count))
                },
            );
            valid(check(&history));
        }
    }

    #[test]
    fn detects_non_monotonic_read() {
        let mut ops = vec![add(2).at(1, 100), read(2).at(10, 20), read(0).at(30, 40)];
        violated(check(&sequence(ops.clone())), "non-monotonic read");
        ops[2] = read(0).at(15, 40);
        valid(check(&sequence(ops)));
    }

    #[test]
    fn malformed_history_is_unknown() {
        unknown(check(&sequence(vec![add(1)])), "nothing");
        unknown(check(&sequence(vec![ok("read", json!(null), json!([1]))])), "result");
    }
}
