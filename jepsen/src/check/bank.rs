//! Bank checker: the total is conserved, no balance is negative, and all reads at one revision
//! agree.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::{
    CheckResult, Findings,
    findings::{by_start, show},
};
use crate::history::{History, Kind, Op};

type Balances = BTreeMap<String, i64>;

/// The argument of `read-old`.
#[derive(Deserialize)]
struct ReadOldArgs {
    revision: i64,
}

#[derive(Default)]
struct Bank<'a> {
    /// Initial balances and the op that observed them.
    initial: Option<(Balances, &'a Op)>,
    /// Balances at each revision read, and the op that read them.
    states: BTreeMap<i64, (Balances, &'a Op)>,
    old_reads: usize,
}

pub fn check(history: &History) -> CheckResult {
    let mut findings = Findings::new("bank");
    let mut bank = Bank::default();
    let ops = by_start(&history.ops);
    // Process `init` first, so that it defines the total even if a read was invoked earlier.
    let (first, rest): (Vec<&Op>, Vec<&Op>) = ops.into_iter().partition(|op| op.f == "init");
    for op in first.into_iter().chain(rest) {
        match (op.f.as_str(), op.kind) {
            ("init" | "read", Kind::Ok) => bank.read(op, op.revision, &mut findings),
            ("read-old", Kind::Ok) => {
                bank.old_reads += 1;
                if let Some(old) = findings.value::<ReadOldArgs>(op) {
                    bank.read(op, old.revision, &mut findings);
                }
            }
            ("init" | "read" | "read-old", Kind::Fail | Kind::Info) | ("transfer", _) => {}
            _ => findings.unexpected(op),
        }
    }
    let transfers = history.ops.iter().filter(|op| op.f == "transfer" && op.kind == Kind::Ok);
    findings.note(format!(
        "{} transfers acknowledged, {} revisions read, {} reads of old revisions",
        transfers.count(),
        bank.states.len(),
        bank.old_reads
    ));
    findings.finish()
}

impl<'a> Bank<'a> {
    fn read(&mut self, op: &'a Op, revision: i64, findings: &mut Findings) {
        let Some(balances) = findings.result::<Balances>(op) else { return };
        findings.add_checked(1);
        findings.ensure(balances.values().all(|balance| *balance >= 0), || {
            format!("an account is overdrawn: {}", show(op))
        });
        let (initial, source) = self.initial.get_or_insert_with(|| (balances.clone(), op));
        findings.ensure(balances.keys().eq(initial.keys()), || {
            format!("accounts differ from {}:\n  {}", show(source), show(op))
        });
        let (before, total) = (total(initial), total(&balances));
        findings.ensure(before == total, || {
            format!("the total is {total}, but {before} in {}:\n  {}", show(source), show(op))
        });
        if revision > 0 {
            let (expected, source) =
                self.states.entry(revision).or_insert_with(|| (balances.clone(), op));
            findings.ensure(*expected == balances, || {
                format!("two states at revision {revision}:\n  {}\n  {}", show(source), show(op))
            });
        }
    }
}

fn total(balances: &Balances) -> i128 {
    balances.values().map(|balance| i128::from(*balance)).sum()
}

#[cfg(test)]
mod tests {
    use rand::RngExt;
    use serde_json::{Value, json};

    use super::*;
    use crate::check::fixtures::{fail, info, ok, sequence, simulate, unknown, valid, violated};

    fn read(balances: Value) -> Op {
        ok("read", json!(null), balances)
    }

    fn read_old(revision: i64, balances: Value) -> Op {
        ok("read-old", json!({"revision": revision}), balances)
    }

    fn valid_ops() -> Vec<Op> {
        let transfer = json!({"from": "a1", "to": "a2", "amount": 3});
        vec![
            ok("init", json!(null), json!({"a1": 10, "a2": 10})).revision(5),
            ok("transfer", transfer.clone(), json!(null)),
            read(json!({"a1": 7, "a2": 13})).revision(6),
            info("transfer", transfer.clone()),
            fail("transfer", transfer),
            read(json!({"a1": 4, "a2": 16})).revision(7),
            read_old(6, json!({"a1": 7, "a2": 13})),
        ]
    }

    #[test]
    fn accepts_valid_history() {
        valid(check(&sequence(valid_ops())));
        valid(check(&sequence(valid_ops().split_off(2))));
    }

    #[test]
    fn detects_every_mutation() {
        let check = |op: Op, want: &str| {
            let mut ops = valid_ops();
            ops.push(op);
            violated(check(&sequence(ops)), want);
        };
        check(read(json!({"a1": 7, "a2": 16})).revision(8), "the total is 23"); // half a transfer
        check(read(json!({"a1": 4, "a2": 13})).revision(8), "the total is 17");
        check(read(json!({"a1": -1, "a2": 21})).revision(8), "overdrawn");
        check(read(json!({"a1": 20})).revision(8), "accounts differ");
        check(read(json!({"a1": 4, "a2": 16, "a3": 0})).revision(8), "accounts differ");
        check(read(json!({"a1": 7, "a2": 13})).revision(7), "two states at revision 7");
        check(read_old(5, json!({"a1": 7, "a2": 13})), "two states at revision 5");
        check(read_old(4, json!({"a1": 7, "a2": 0})), "the total is 7");
    }

    #[test]
    fn detects_wrong_total_in_random_histories() {
        for seed in 0..50 {
            let generate = |rng: &mut rand::rngs::StdRng, _| match rng.random_bool(0.5) {
                true => {
                    let mut account = || format!("a{}", rng.random_range(1..4));
                    let (from, to) = (account(), account());
                    let amount = rng.random_range(1..6);
                    ("transfer", None, json!({"from": from, "to": to, "amount": amount}))
                }
                false => ("read", None, json!(null)),
            };
            let mut history = simulate::<Balances>(seed, generate, |balances, op, _| {
                for account in ["a1", "a2", "a3"] {
                    balances.entry(account.into()).or_insert(10);
                }
                if op.f == "read" {
                    return Some(json!(balances));
                }
                let amount = op.value["amount"].as_i64()?;
                let (from, to) = (op.value["from"].as_str()?, op.value["to"].as_str()?);
                *balances.get_mut(from).filter(|balance| **balance >= amount)? -= amount;
                *balances.get_mut(to)? += amount;
                Some(json!(null))
            });
            valid(check(&history));
            let read = history.ops.iter_mut().rev().find(|op| op.f == "read").unwrap();
            read.result["a2"] = json!(read.result["a2"].as_i64().unwrap() + 1);
            violated(check(&history), "the total is 31");
        }
    }

    #[test]
    fn init_defines_total() {
        let mut ops = valid_ops();
        ops.insert(0, read(json!({"a1": 1, "a2": 1})));
        violated(check(&sequence(ops)), "the total is 2, but 20");
    }

    #[test]
    fn malformed_history_is_unknown() {
        unknown(check(&sequence(vec![fail("read", json!(null))])), "nothing");
        unknown(check(&sequence(vec![read(json!([1, 2]))])), "result");
    }
}
