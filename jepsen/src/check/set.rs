//! Set checker: each acknowledged add appears exactly once in every later read, and no read
//! contains an element whose add failed or was not yet invoked.

use std::collections::{BTreeMap, HashSet};

use super::{
    CheckResult, Findings,
    findings::{by_start, show},
};
use crate::history::{History, Kind, Nanos, Op};

/// Observations of one element.
struct Element<'a> {
    add: &'a Op,
    /// Time at which the element was first known to be present: its acknowledgement, or the
    /// completion of the first read containing it.
    known_at: Option<Nanos>,
    /// The op that established `known_at`.
    known_by: Option<&'a Op>,
    /// Last read invoked after `known_at` that lacks the element.
    last_absent: Option<&'a Op>,
    /// Invocation time of the last read containing the element.
    last_present: Option<Nanos>,
}

struct Read<'a> {
    op: &'a Op,
    elements: HashSet<i64>,
}

pub fn check(history: &History) -> CheckResult {
    let mut findings = Findings::new("set");
    let mut elements = BTreeMap::new();
    let mut reads = Vec::new();
    for op in by_start(&history.ops) {
        match (op.f.as_str(), op.kind) {
            ("add", _) => add(op, &mut elements, &mut findings),
            ("read" | "final-read", Kind::Ok) => reads.extend(read(op, &mut findings)),
            ("read" | "final-read", Kind::Fail | Kind::Info) => {}
            _ => findings.unexpected(op),
        }
    }
    for read in &reads {
        record_present(read, &mut elements, &mut findings);
    }
    for read in &reads {
        record_absent(read, &mut elements);
    }
    report(&elements, &reads, &mut findings);
    findings.finish()
}

fn add<'a>(op: &'a Op, elements: &mut BTreeMap<i64, Element<'a>>, findings: &mut Findings) {
    let Some(value) = findings.value::<i64>(op) else { return };
    let is_known = op.kind == Kind::Ok;
    let element = Element {
        add: op,
        known_at: is_known.then_some(op.ended),
        known_by: is_known.then_some(op),
        last_absent: None,
        last_present: None,
    };
    if let Some(other) = elements.insert(value, element) {
        let other = show(other.add);
        findings.unknown(format!("two adds of {value}: {other}, {}", show(op)));
    }
}

/// Decodes a read, reporting duplicate elements as violations.
fn read<'a>(op: &'a Op, findings: &mut Findings) -> Option<Read<'a>> {
    let listed: Vec<i64> = findings.result(op)?;
    findings.add_checked(1);
    let mut elements = HashSet::new();
    for element in listed {
        findings.ensure(elements.insert(element), || {
            format!("duplicated: {element} appears twice in {}", brief(op))
        });
    }
    Some(Read { op, elements })
}

/// Records the elements present in a read, and reports unexpected ones.
fn record_present<'a>(
    read: &Read<'a>,
    elements: &mut BTreeMap<i64, Element<'a>>,
    findings: &mut Findings,
) {
    for value in &read.elements {
        let Some(element) = elements.get_mut(value) else {
            findings.violated(format!("unexpected: {value} never added: {}", brief(read.op)));
            continue;
        };
        let is_possible = element.add.kind != Kind::Fail && element.add.began <= read.op.ended;
        findings.ensure(is_possible, || {
            let add = show(element.add);
            format!("unexpected: {value} was read in\n  {}\nbut {add}", brief(read.op))
        });
        element.last_present = element.last_present.max(Some(read.op.began));
        if element.known_at.is_none_or(|at| at > read.op.ended) {
            element.known_at = Some(read.op.ended);
            element.known_by = Some(read.op);
        }
    }
}

fn record_absent<'a>(read: &Read<'a>, elements: &mut BTreeMap<i64, Element<'a>>) {
    for (value, element) in elements {
        let is_expected = element.known_at.is_some_and(|at| at < read.op.began);
        if is_expected && !read.elements.contains(value) {
            element.last_absent = Some(read.op);
        }
    }
}

fn report(elements: &BTreeMap<i64, Element<'_>>, reads: &[Read<'_>], findings: &mut Findings) {
    let last_read = reads.iter().map(|read| read.op.began).max();
    let mut never_read = 0;
    for (value, element) in elements {
        if let (Some(absent), Some(known_by)) = (element.last_absent, element.known_by) {
            let reappeared = element.last_present.is_some_and(|at| at > absent.began);
            let anomaly = if reappeared { "stale" } else { "lost" };
            let (known_by, absent) = (brief(known_by), brief(absent));
            findings.violated(format!(
                "{anomaly}: {value} was present as of\n  {known_by}\nbut not in\n  {absent}"
            ));
        }
        let acknowledged = (element.add.kind == Kind::Ok).then_some(element.add.ended);
        if acknowledged.is_some_and(|at| last_read.is_none_or(|read| read <= at)) {
            never_read += 1;
        }
    }
    if never_read > 0 {
        findings.unknown(format!("no read after {never_read} acknowledged adds"));
    }
    let count = |kind| elements.values().filter(|element| element.add.kind == kind).count();
    let unknown = elements.values().filter(|element| element.add.kind == Kind::Info);
    let seen = unknown.filter(|element| element.last_present.is_some()).count();
    findings.note(format!(
        "{} adds acknowledged, {} failed, {} unknown of which {seen} were read later",
        count(Kind::Ok),
        count(Kind::Fail),
        count(Kind::Info)
    ));
}

/// Formats an op without its result elements, of which there may be thousands.
fn brief(op: &Op) -> String {
    match op.result.as_array() {
        Some(elements) => {
            show(&Op { result: format!("{} elements", elements.len()).into(), ..op.clone() })
        }
        None => show(op),
    }
}

#[cfg(test)]
mod tests {
    use rand::RngExt;
    use serde_json::json;

    use super::*;
    use crate::check::fixtures::{fail, info, ok, sequence, simulate, unknown, valid, violated};

    fn add(value: i64) -> Op {
        ok("add", json!(value), json!(null))
    }

    fn read(elements: &[i64]) -> Op {
        ok("read", json!(null), json!(elements))
    }

    fn history_with(last: &[i64]) -> History {
        sequence(vec![
            add(1),
            read(&[1]),
            info("add", json!(2)),
            fail("add", json!(3)),
            info("add", json!(4)),
            read(&[1, 2]),
            add(5),
            ok("final-read", json!(null), json!(last)),
        ])
    }

    #[test]
    fn indeterminate_adds_are_optional() {
        valid(check(&history_with(&[5, 1, 2])));
        valid(check(&history_with(&[2, 1, 4, 5])));
    }

    #[test]
    fn detects_every_mutation() {
        let check = |last: &[i64], want: &str| violated(check(&history_with(last)), want);
        check(&[1, 2], "lost: 5");
        check(&[1, 5], "lost: 2"); // indeterminate, but already read
        check(&[1, 2, 5, 3], "unexpected: 3");
        check(&[1, 2, 5, 99], "unexpected: 99 never added");
        check(&[1, 2, 5, 5], "duplicated: 5");
    }

    #[test]
    fn detects_removed_element_in_random_histories() {
        for seed in 0..100 {
            let mut history = simulate::<Vec<i64>>(
                seed,
                |rng, i| match (rng.random_bool(0.7), i) {
                    (true, 0..280) => ("add", None, json!(i)),
                    _ => ("read", None, json!(null)),
                },
                |set, op, _| {
                    set.extend(op.value.as_i64());
                    Some(json!(set))
                },
            );
            valid(check(&history));
            let last = history.ops.iter_mut().rfind(|op| op.f == "read").unwrap();
            let elements = last.result.as_array_mut().unwrap();
            elements.remove(seed as usize % 100);
            violated(check(&history), "but not in");
        }
    }

    #[test]
    fn distinguishes_stale_from_lost() {
        violated(check(&sequence(vec![add(1), read(&[]), read(&[1])])), "stale: 1");
        violated(check(&sequence(vec![add(1), read(&[1]), read(&[])])), "lost: 1");
    }

    #[test]
    fn concurrent_read_may_miss_add() {
        valid(check(&sequence(vec![add(1).at(1, 5), read(&[]).at(3, 9), read(&[1]).at(6, 9)])));
        violated(
            check(&sequence(vec![add(1).at(1, 5), read(&[]).at(6, 9), read(&[1]).at(6, 9)])),
            "lost: 1",
        );
    }

    #[test]
    fn detects_read_of_future_add() {
        violated(check(&sequence(vec![read(&[1]), add(1), read(&[1])])), "unexpected: 1");
    }

    #[test]
    fn missing_final_read_is_unknown() {
        unknown(check(&sequence(vec![read(&[]), add(1)])), "no read after 1");
        unknown(check(&sequence(vec![add(1), add(1), read(&[1])])), "two adds of 1");
        unknown(check(&sequence(vec![])), "nothing");
    }
}
