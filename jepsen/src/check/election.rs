//! Election checker: there is at most one leader at a time, and leader revisions increase.

use std::collections::{HashMap, HashSet};

use serde::Deserialize;
use serde_json::Value;

use super::{
    CheckResult, Findings,
    findings::{by_start, show},
};
use crate::history::{History, Kind, Op, Process};

/// Result of a successful campaign: the leader key and its create revision.
#[derive(Deserialize)]
struct CampaignResult {
    key: String,
    revision: i64,
}

/// Result of a `leader` op: the leader key's create revision and the proclaimed value. Null if
/// there was no leader.
#[derive(Deserialize)]
struct LeaderResult {
    revision: i64,
    value: Value,
}

/// A successful campaign.
#[derive(Clone, Copy)]
struct Win<'a> {
    op: &'a Op,
    revision: i64,
}

pub fn check(history: &History) -> CheckResult {
    let mut findings = Findings::new("election");
    let ops = by_start(&history.ops);
    let wins = wins(&ops, &mut findings);
    let mut by_end = wins.clone();
    by_end.sort_by_key(|win| win.op.ended);
    check_win_order(&wins, &by_end, &mut findings);
    check_proclaims(&ops, &by_end, &mut findings);
    check_observations(&ops, &mut findings);
    let count = |f: &str| ops.iter().filter(|op| op.f == f && op.kind == Kind::Ok).count();
    findings.note(format!(
        "{} campaigns won, {} proclamations, {} observations, {} resignations",
        wins.len(),
        count("proclaim"),
        count("leader"),
        count("resign")
    ));
    findings.finish()
}

/// Collects the successful campaigns, checking that no two keys share a revision.
fn wins<'a>(ops: &[&'a Op], findings: &mut Findings) -> Vec<Win<'a>> {
    let mut keys: HashMap<i64, (String, &Op)> = HashMap::new();
    let mut wins = Vec::new();
    for op in ops {
        match (op.f.as_str(), op.kind) {
            ("campaign", Kind::Ok) => {
                let Some(won) = findings.result::<CampaignResult>(op) else { continue };
                findings.add_checked(1);
                wins.push(Win { op, revision: won.revision });
                let (key, source) =
                    keys.entry(won.revision).or_insert_with(|| (won.key.clone(), op));
                findings.ensure(*key == won.key, || {
                    format!("two leaders at one revision:\n  {}\n  {}", show(source), show(op))
                });
            }
            ("campaign", Kind::Fail | Kind::Info) | ("proclaim" | "leader" | "resign", _) => {}
            _ => findings.unexpected(op),
        }
    }
    wins
}

/// Returns the win with the highest revision among those completed before `op` was invoked.
fn latest_win_before<'a>(op: &Op, by_end: &[Win<'a>]) -> Option<Win<'a>> {
    let count = by_end.partition_point(|win| win.op.ended < op.began);
    by_end[..count].iter().copied().max_by_key(|win| win.revision)
}

/// Checks that a campaign invoked after another one won never wins with an older key. The leader
/// always holds the oldest key.
fn check_win_order(wins: &[Win<'_>], by_end: &[Win<'_>], findings: &mut Findings) {
    for win in wins {
        if let Some(earlier) = latest_win_before(win.op, by_end)
            && earlier.revision > win.revision
        {
            let (earlier, later) = (show(earlier.op), show(win.op));
            findings.violated(format!("a later leader has an older key:\n  {earlier}\n  {later}"));
        }
    }
}

/// Checks that no proclaim succeeds after another process has won at a later revision.
fn check_proclaims(ops: &[&Op], by_end: &[Win<'_>], findings: &mut Findings) {
    let mut leaders: HashMap<Process, i64> = HashMap::new();
    for op in ops.iter().filter(|op| op.kind == Kind::Ok) {
        match op.f.as_str() {
            "campaign" => {
                let won = by_end.iter().find(|win| std::ptr::eq(win.op, *op));
                leaders.extend(won.map(|win| (op.process, win.revision)));
            }
            "resign" => {
                leaders.remove(&op.process);
            }
            "proclaim" => {
                let Some(revision) = leaders.get(&op.process) else { continue };
                findings.add_checked(1);
                if let Some(other) = latest_win_before(op, by_end)
                    && other.revision > *revision
                {
                    let (other, op) = (show(other.op), show(op));
                    findings.violated(format!("two leaders at once:\n  {other}\n  {op}"));
                }
            }
            _ => {}
        }
    }
}

/// Checks that each process observes leaders in order, and only values that were proclaimed.
fn check_observations(ops: &[&Op], findings: &mut Findings) {
    let values = proclaimed_values(ops);
    let mut seen: HashMap<Process, (i64, &Op)> = HashMap::new();
    for op in ops.iter().filter(|op| op.f == "leader" && op.kind == Kind::Ok) {
        let Some(observed) = findings.result::<Option<LeaderResult>>(op) else { continue };
        findings.add_checked(1);
        let Some(observed) = observed else { continue };
        if let Some((before, earlier)) = seen.insert(op.process, (observed.revision, op)) {
            findings.ensure(before <= observed.revision, || {
                format!("an older leader is seen again:\n  {}\n  {}", show(earlier), show(op))
            });
        }
        let is_valid = values.as_ref().is_none_or(|values| values.contains(&observed.value));
        findings.ensure(is_valid, || format!("never proclaimed: {}", show(op)));
    }
}

/// Returns all values that may have been proclaimed, or `None` if campaign values were not
/// recorded.
fn proclaimed_values<'a>(ops: &[&'a Op]) -> Option<HashSet<&'a Value>> {
    let sets_value = |op: &&&Op| matches!(op.f.as_str(), "campaign" | "proclaim");
    let writes = ops.iter().filter(sets_value).filter(|op| op.kind != Kind::Fail);
    let values: HashSet<&Value> = writes.map(|op| &op.value).collect();
    (!values.contains(&Value::Null)).then_some(values)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::check::fixtures::{fail, info, mutated, ok, sequence, unknown, valid, violated};

    fn campaign(value: &str, revision: i64) -> Op {
        let key = format!("election/{revision}");
        ok("campaign", json!(value), json!({"key": key, "revision": revision, "lease": 7}))
    }

    fn proclaim(value: &str) -> Op {
        ok("proclaim", json!(value), json!(null))
    }

    fn leader(revision: i64, value: &str) -> Op {
        ok("leader", json!(null), json!({"revision": revision, "value": value})).by(9)
    }

    fn resign() -> Op {
        ok("resign", json!(null), json!(null))
    }

    fn valid_ops() -> Vec<Op> {
        vec![
            campaign("a", 5),
            leader(5, "a"),
            proclaim("b"),
            leader(5, "b"),
            resign(),
            campaign("c", 8).by(1),
            leader(8, "c"),
            fail("proclaim", json!("d")),
            info("proclaim", json!("e")).by(1),
            leader(8, "e"),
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
        let same = ok("campaign", json!("c"), json!({"key": "other", "revision": 5, "lease": 8}));
        check(5, same.by(1), "two leaders at one revision");
        check(5, campaign("c", 4).by(1), "a later leader has an older key");
        check(9, leader(5, "b"), "an older leader is seen again");
        check(9, leader(8, "d"), "never proclaimed");
        check(9, leader(8, "z"), "never proclaimed");
        let mut ops = valid_ops();
        ops.remove(4);
        ops.push(proclaim("late"));
        violated(super::check(&sequence(ops)), "two leaders at once");
    }

    #[test]
    fn accepts_no_leader() {
        let mut ops = valid_ops();
        ops.insert(5, ok("leader", json!(null), json!(null)).by(9));
        valid(check(&sequence(ops)));
    }

    #[test]
    fn accepts_concurrent_campaigns() {
        let ops = vec![campaign("a", 5).at(1, 30), campaign("b", 4).by(1).at(2, 20)];
        valid(check(&sequence(ops)));
    }

    #[test]
    fn malformed_history_is_unknown() {
        unknown(check(&sequence(vec![fail("campaign", json!("a"))])), "nothing");
        unknown(check(&sequence(vec![ok("leader", json!(null), json!(5))])), "result");
        unknown(check(&sequence(vec![ok("vote", json!(null), json!(5))])), "vote");
    }
}
