//! Strict serializability checker for multi-key transactions: list-append, where each read reveals
//! the order of all earlier appends, and read/write registers. The `adya` crate searches for
//! dependency cycles; this module prepares its input and interprets its report.

use std::{
    collections::{HashMap, HashSet},
    time::Duration,
};

use adya::{Anomaly, Opts, Report, Valid, Workload};
use serde_json::{Value, json};

use super::{
    CheckResult, Findings,
    findings::{by_start, show},
};
use crate::history::{History, Kind, Nanos, Op};

/// Time limit for the cycle search in one group of interdependent transactions.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum number of anomaly types shown, one example each. One cycle often matches several types.
const MAX_SHOWN: usize = 3;

/// Maximum length of one anomaly's text. Reads can return thousands of elements.
const EXPLANATION_BYTES_MAX: usize = 8 * 1024;

/// Checks list-append transactions such as `[["append", "k1", 5], ["r", "k2", [1, 2]]]`.
pub fn check_append(history: &History) -> CheckResult {
    check(history, Findings::new("append"), Workload::ListAppend)
}

/// Checks register transactions such as `[["w", "k1", 5], ["r", "k2", 7]]`.
pub fn check_wr(history: &History) -> CheckResult {
    check(history, Findings::new("wr"), Workload::RwRegister)
}

fn check(history: &History, mut findings: Findings, workload: Workload) -> CheckResult {
    let ops = &history.ops;
    let (txns, others): (Vec<&Op>, Vec<&Op>) =
        ops.iter().partition(|op| is_transaction(op, workload));
    others.iter().for_each(|op| findings.unexpected(op));
    let count = |kind| txns.iter().filter(|op| op.kind == kind).count();
    findings.add_checked(count(Kind::Ok));
    findings.note(format!(
        "{} transactions acknowledged, {} failed, {} unknown",
        count(Kind::Ok),
        count(Kind::Fail),
        count(Kind::Info)
    ));
    if others.is_empty() {
        check_cycles(ops, workload, &mut findings);
        let writes = writes(ops);
        for op in ops.iter().filter(|op| op.kind == Kind::Ok) {
            check_unwritten(op, &writes, &mut findings);
            if workload == Workload::ListAppend {
                check_lost(op, &writes, &mut findings);
            }
        }
    }
    findings.finish()
}

fn check_cycles(ops: &[Op], workload: Workload, findings: &mut Findings) {
    match adya::History::from_json(&to_json_lines(ops)) {
        Err(error) => findings.unknown(format!("invalid transaction history: {error}")),
        Ok(parsed) => {
            let options = Opts {
                models: vec!["strict-serializable".into()],
                timeout: TIMEOUT,
                // The server guarantees that writes follow reads within a transaction, and that
                // each key's version order is consistent with real time.
                wfr_keys: true,
                linearizable_keys: true,
                ..Opts::default()
            };
            record_report(&adya::check(&parsed, workload, &options), ops, findings);
        }
    }
}

/// Returns whether `op` is a well-formed transaction of this workload.
fn is_transaction(op: &Op, workload: Workload) -> bool {
    let writes = match workload {
        Workload::ListAppend => "append",
        Workload::RwRegister => "w",
    };
    let is_valid = |mop: &Value| {
        let operation = mop.as_array().map(Vec::as_slice);
        let Some([f, Value::String(_), value]) = operation else { return false };
        match f.as_str() {
            Some("r") => value.is_null() || value.is_array() == (writes == "append"),
            Some(f) => f == writes && value.is_i64(),
            None => false,
        }
    };
    let all_valid = |mops: &Value| mops.as_array().is_some_and(|mops| mops.iter().all(is_valid));
    let result_ok = op.kind != Kind::Ok || (all_valid(&op.result) && result_matches(op));
    op.f == "txn" && all_valid(&op.value) && result_ok
}

/// Returns whether the result has the same micro-operations as the request.
fn result_matches(op: &Op) -> bool {
    let (Some(req), Some(result)) = (op.value.as_array(), op.result.as_array()) else {
        return false;
    };
    let same_mop = |(req, result): (&Value, &Value)| {
        req[0] == result[0] && req[1] == result[1] && (req[0] == "r" || req[2] == result[2])
    };
    req.len() == result.len() && req.iter().zip(result).all(same_mop)
}

/// Renders the history as JSON lines of invocations and completions in time order. Ops that touch
/// at their boundary are concurrent. Op n gets indexes 2n and 2n + 1 and its own process, since
/// real-time order subsumes process order.
fn to_json_lines(ops: &[Op]) -> String {
    let mut events: Vec<(Nanos, bool, usize)> = Vec::new();
    for (i, op) in ops.iter().enumerate() {
        events.push((op.began, false, i));
        events.push((op.ended, true, i));
    }
    events.sort_unstable();
    let line = |(time, is_end, i): (Nanos, bool, usize)| {
        let op = &ops[i];
        let (kind, value) = match (is_end, op.kind) {
            (false, _) => ("invoke", &op.value),
            (true, Kind::Ok) => ("ok", &op.result),
            (true, Kind::Fail) => ("fail", &op.value),
            (true, Kind::Info) => ("info", &op.value),
        };
        let index = 2 * i + usize::from(is_end);
        let event = json!({
            "index": index, "time": time, "type": kind, "process": i, "f": op.f, "value": value,
        });
        event.to_string()
    };
    events.into_iter().map(line).collect::<Vec<String>>().join("\n")
}

/// All attempted writes, whatever their outcome: key, value, and the first op to write that value.
type Writes<'a> = HashMap<&'a str, HashMap<&'a Value, &'a Op>>;

fn writes(ops: &[Op]) -> Writes<'_> {
    let mut writes = Writes::new();
    for op in by_start(ops) {
        for (_, key, value) in mops(&op.value).filter(|(f, ..)| *f != "r") {
            writes.entry(key).or_default().entry(value).or_insert(op);
        }
    }
    writes
}

fn mops(transaction: &Value) -> impl Iterator<Item = (&str, &str, &Value)> {
    let mops = transaction.as_array().into_iter().flatten();
    mops.filter_map(|mop| Some((mop[0].as_str()?, mop[1].as_str()?, mop.get(2)?)))
}

/// Returns the values that a transaction read, by key.
fn reads(op: &Op) -> impl Iterator<Item = (&str, &[Value])> {
    let reads = mops(&op.result).filter(|(f, ..)| *f == "r");
    reads.map(|(_, key, result)| match result {
        Value::Array(elements) => (key, elements.as_slice()),
        Value::Null => (key, &[][..]),
        single => (key, std::slice::from_ref(single)),
    })
}

/// Checks that every value read has a write invoked before the read completed.
fn check_unwritten(op: &Op, writes: &Writes<'_>, findings: &mut Findings) {
    for (key, values) in reads(op) {
        for value in values {
            let writer = writes.get(key).and_then(|values| values.get(value));
            findings.ensure(writer.is_some_and(|writer| writer.began <= op.ended), || {
                format!("read unwritten value {value} from {key}: {}", show(op))
            });
        }
    }
}

/// Checks that each list read contains all appends acknowledged before the transaction began.
fn check_lost(op: &Op, writes: &Writes<'_>, findings: &mut Findings) {
    for (key, values) in reads(op) {
        let values: HashSet<&Value> = values.iter().collect();
        for (value, writer) in writes.get(key).into_iter().flatten() {
            let is_expected = writer.kind == Kind::Ok && writer.ended < op.began;
            findings.ensure(!is_expected || values.contains(value), || {
                let (writer, op) = (show(writer), show(op));
                format!("lost append: {value} is not in {key}:\n  {writer}\n  {op}")
            });
        }
    }
}

fn record_report(report: &Report, ops: &[Op], findings: &mut Findings) {
    let kinds = report.anomaly_types.join(", ");
    match report.valid {
        Valid::True => {}
        Valid::Unknown => {
            let reasons = report.anomalies.values().flatten().map(|a| a.explanation.as_str());
            let reasons: Vec<&str> = reasons.take(MAX_SHOWN).collect();
            findings.unknown(format!("{kinds}: {}", reasons.join("\n")));
        }
        Valid::False => {
            let not = report.not.join(", ");
            let mut proof = vec![format!("not strictly serializable, not even {not}: {kinds}")];
            let first =
                report.anomalies.iter().filter_map(|(kind, all)| Some((kind, all.first()?)));
            proof.extend(first.take(MAX_SHOWN).map(|(kind, anomaly)| describe(kind, anomaly, ops)));
            findings.violated(proof.join("\n"));
        }
    }
}

/// Formats an anomaly with its explanation and the ops involved.
fn describe(kind: &str, anomaly: &Anomaly, ops: &[Op]) -> String {
    let involved = anomaly.ops.iter().filter_map(|index| ops.get(*index as usize / 2));
    let involved: Vec<String> = involved.map(|op| format!("  {}", show(op))).collect();
    let text = format!("{kind}: {}\n{}", anomaly.explanation, involved.join("\n"));
    let end = text.floor_char_boundary(EXPLANATION_BYTES_MAX);
    let more = if end < text.len() { "..." } else { "" };
    format!("{}{more}", &text[..end])
}

#[cfg(test)]
mod tests {
    use rand::RngExt;

    use super::*;
    use crate::check::fixtures::{fail, info, ok, sequence, simulate, unknown, valid, violated};

    /// Builds a transaction from its result. The request is the result with read values nulled.
    fn txn(result: Value) -> Op {
        let mut req = result.clone();
        for mop in req.as_array_mut().unwrap().iter_mut().filter(|mop| mop[0] == "r") {
            mop[2] = Value::Null;
        }
        ok("txn", req, result)
    }

    fn appends() -> Vec<Op> {
        vec![
            txn(json!([["append", "a", 1], ["r", "b", []]])),
            txn(json!([["r", "a", [1]], ["append", "a", 2], ["append", "b", 1]])),
            info("txn", json!([["append", "a", 3]])).by(1),
            fail("txn", json!([["append", "a", 4]])),
            txn(json!([["r", "a", [1, 2]], ["r", "b", [1]]])),
            txn(json!([["append", "a", 5], ["append", "b", 2]])),
            txn(json!([["r", "a", [1, 2, 3, 5]], ["r", "b", [1, 2]]])),
        ]
    }

    fn writes() -> Vec<Op> {
        vec![
            txn(json!([["w", "a", 1], ["r", "b", null]])),
            txn(json!([["r", "a", 1], ["w", "a", 2], ["w", "b", 1]])),
            info("txn", json!([["w", "a", 3]])).by(1),
            fail("txn", json!([["w", "a", 4]])),
            txn(json!([["r", "a", 2], ["r", "b", 1]])),
            txn(json!([["r", "a", 3], ["w", "b", 2]])),
            txn(json!([["r", "a", 3], ["r", "b", 2]])),
        ]
    }

    #[test]
    fn accepts_valid_histories() {
        valid(check_append(&sequence(appends())));
        valid(check_wr(&sequence(writes())));
    }

    #[test]
    fn detects_every_append_mutation() {
        let check = |i: usize, result: Value, want: &str| {
            let mut ops = appends();
            ops[i] = txn(result);
            violated(check_append(&sequence(ops)), want);
        };
        // Half a transaction.
        check(6, json!([["r", "a", [1, 2, 3]], ["r", "b", [1, 2]]]), "G-single");
        // Half a transaction.
        check(4, json!([["r", "a", [1]], ["r", "b", [1]]]), "G-single");
        // Stale.
        check(4, json!([["r", "a", [1]], ["r", "b", []]]), "realtime");
        // From a failed transaction.
        check(4, json!([["r", "a", [1, 2, 4]], ["r", "b", [1]]]), "G1a");
        check(4, json!([["r", "a", [2, 1]], ["r", "b", [1]]]), "incompatible-order");
        check(6, json!([["r", "a", [1, 2, 3, 5, 5]], ["r", "b", [1, 2]]]), "duplicate-elements");
        // Read from the future.
        check(4, json!([["r", "a", [1, 2, 5]], ["r", "b", [1]]]), "incompatible-order");
        check(4, json!([["r", "a", [1, 2, 99]], ["r", "b", [1]]]), "incompatible-order");
        check(1, json!([["append", "a", 2], ["r", "a", [1]], ["append", "b", 1]]), "internal");
    }

    #[test]
    fn detects_unwritten_value() {
        let phantom = vec![txn(json!([["append", "a", 1]])), txn(json!([["r", "a", [1, 99]]]))];
        violated(check_append(&sequence(phantom)), "unwritten value 99");
        let early = vec![
            txn(json!([["r", "a", [1]]])),
            info("txn", json!([["append", "a", 1]])),
            txn(json!([["r", "a", [1]]])),
        ];
        violated(check_append(&sequence(early)), "unwritten value 1");
    }

    #[test]
    fn detects_lost_append() {
        let check = |last| {
            let first = [txn(json!([["append", "a", 1]])), txn(json!([["append", "a", 2]]))];
            check_append(&sequence([&first[..], &[txn(json!([["r", "a", last]]))]].concat()))
        };
        valid(check(json!([1, 2])));
        violated(check(json!([1])), "lost append: 2 is not in a");
        violated(check(json!([2])), "lost append: 1 is not in a");
        violated(check(json!([])), "is not in a");
        violated(check(json!(null)), "is not in a");
    }

    type Store = HashMap<String, Value>;

    /// Generates random, serially executed transactions with unique written values.
    fn random_transactions(seed: u64, writes: &'static str) -> History {
        let generate = |rng: &mut rand::rngs::StdRng, i: usize| {
            let mops = (0..rng.random_range(1..5)).map(|mop| {
                let key = format!("k{}", rng.random_range(0..3) + i / 100);
                match rng.random_bool(0.5) {
                    true => json!([writes, key, i * 10 + mop]),
                    false => json!(["r", key, null]),
                }
            });
            ("txn", None, Value::Array(mops.collect()))
        };
        simulate::<Store>(seed, generate, |store, op, _| {
            let mut result = op.value.clone();
            for mop in result.as_array_mut().unwrap() {
                let value = store.entry(mop[1].as_str().unwrap().into()).or_default();
                match mop[0].as_str() {
                    Some("append") => {
                        let elements = value.as_array().cloned().unwrap_or_default();
                        *value = [elements, vec![mop[2].clone()]].concat().into();
                    }
                    Some("w") => *value = mop[2].clone(),
                    _ => mop[2] = value.clone(),
                }
            }
            Some(result)
        })
    }

    #[test]
    fn accepts_random_histories() {
        for seed in 0..60 {
            valid(check_append(&random_transactions(seed, "append")));
            valid(check_wr(&random_transactions(seed, "w")));
        }
    }

    #[test]
    fn detects_removed_append_in_random_histories() {
        for seed in 0..60 {
            let mut history = random_transactions(seed, "append");
            let long = history.ops.iter_mut().rev().find_map(|op| {
                let mops = op.result.as_array_mut()?.iter_mut();
                let mut reads = mops.filter(|mop| mop[0] == "r");
                reads.find_map(|mop| mop[2].as_array_mut().filter(|list| list.len() > 9))
            });
            long.unwrap().remove(seed as usize % 9);
            violated(check_append(&history), "");
        }
    }

    #[test]
    fn detects_write_skew() {
        let ops = vec![
            txn(json!([["r", "a", []], ["append", "b", 1]])).at(1, 20),
            txn(json!([["r", "b", []], ["append", "a", 1]])).by(1).at(2, 19),
            txn(json!([["r", "a", [1]], ["r", "b", [1]]])).by(2).at(30, 40),
        ];
        violated(check_append(&sequence(ops.clone())), "G2-item");
        violated(check_append(&sequence(ops)), "process 1 at member 0: txn");
    }

    #[test]
    fn detects_every_register_mutation() {
        let check = |i: usize, result: Value, want: &str| {
            let mut ops = writes();
            ops[i] = txn(result);
            violated(check_wr(&sequence(ops)), want);
        };
        check(4, json!([["r", "a", 1], ["r", "b", 1]]), "G-single"); // half a transaction
        check(4, json!([["r", "a", 1], ["r", "b", null]]), "cyclic-versions"); // stale
        check(4, json!([["r", "a", 4], ["r", "b", 1]]), "G1a"); // aborted read
        check(6, json!([["r", "a", 2], ["r", "b", 2]]), "cyclic-versions"); // version regression
        check(6, json!([["r", "a", 3], ["r", "b", 1]]), "cyclic-versions"); // a lost write
        check(1, json!([["w", "a", 2], ["r", "a", 1], ["w", "b", 1]]), "internal");
        check(6, json!([["r", "a", 99], ["r", "b", 2]]), "99");
    }

    #[test]
    fn detects_lost_update() {
        let ops = vec![
            txn(json!([["w", "a", 1]])),
            txn(json!([["r", "a", 1], ["w", "a", 2]])).at(20, 30),
            txn(json!([["r", "a", 1], ["w", "a", 3]])).by(1).at(21, 29),
        ];
        violated(check_wr(&sequence(ops)), "lost-update");
    }

    #[test]
    fn malformed_history_is_unknown() {
        unknown(check_append(&sequence(vec![])), "");
        unknown(check_append(&sequence(writes())), "unexpected op");
        unknown(check_wr(&sequence(appends())), "unexpected op");
        let other = ok("txn", json!([["r", "a", null]]), json!([["r", "b", [1]]]));
        unknown(check_append(&sequence(vec![other])), "unexpected op");
    }
}
