//! Tests the common checkers by mutating a valid history.

use serde_json::json;

use super::*;
use crate::{
    check::{
        Verdict,
        fixtures::{fault, ok, unknown, valid, violated},
    },
    history::{FinalState, MemberState, Run, Sample},
};

const SECOND: Nanos = 1_000_000_000;

/// Returns a valid run: 3 members, 1 request/s for 60 s, and one member killed for 20 s.
fn valid_history() -> History {
    let op = |at: Nanos| ok("read", json!(null), json!(1)).at(at * SECOND, at * SECOND + 1);
    History {
        run: Run { members: 3, nemesis: "kill".into(), duration: 60 * SECOND, ..Run::default() },
        ops: (1..60).map(op).collect(),
        faults: vec![fault("kill", &[0], 10 * SECOND, 30 * SECOND)],
        ending: FinalState {
            healed_in: Some(SECOND),
            hashes: (0..3).map(|member| (member, (0xabcd, 7))).collect(),
            hash_revision: 99,
            ..FinalState::default()
        },
        ..History::default()
    }
}

fn run_checker(history: &History, name: &str) -> CheckResult {
    let mut results = super::check(history).into_iter().filter(|r| r.name == name);
    results.next().unwrap()
}

/// Applies `change` to the valid history and returns the named checker's result.
#[track_caller]
fn mutated(name: &str, change: impl FnOnce(&mut History)) -> CheckResult {
    let mut history = valid_history();
    change(&mut history);
    run_checker(&history, name)
}

fn outage(from: Nanos, until: Nanos) -> impl FnOnce(&mut History) {
    move |history| {
        history.ops.retain(|op| !(from * SECOND..until * SECOND).contains(&op.began));
    }
}

#[test]
fn accepts_valid_run() {
    super::check(&valid_history()).into_iter().for_each(valid);
}

#[test]
fn accepts_run_without_faults() {
    let mut history = valid_history();
    history.run.nemesis = "none".into();
    history.faults.clear();
    let verdicts = super::check(&history).into_iter().map(|r| r.verdict);
    assert_eq!(verdicts.reduce(Verdict::and), Some(Verdict::Valid));
}

#[test]
fn detects_hash_mismatch() {
    let other = |hash| {
        move |h: &mut History| {
            h.ending.hashes.insert(1, hash);
        }
    };
    violated(mutated("hashes", other((0xabce, 7))), "[0, 2] have 0000abcd, [1] have 0000abce");
    unknown(mutated("hashes", other((0xabce, 6))), "different compact revisions: [6, 7]");
}

#[test]
fn missing_hashes_are_unknown_unless_membership_changed() {
    let two_left = |h: &mut History| {
        h.ending.hashes.remove(&1);
    };
    unknown(mutated("hashes", two_left), "2 of 3 members");
    let removed = |h: &mut History| {
        two_left(h);
        h.faults[0].name = "member-remove".into();
    };
    valid(mutated("hashes", removed));
    unknown(mutated("hashes", |h| h.ending.hashes.clear()), "0 of 3 members");
}

#[test]
fn detects_mismatch_of_replaced_member() {
    violated(mutated("hashes", |h| h.ending.differed.push((1, 7))), "[(1, 7)]");
}

#[test]
fn detects_panics_and_unexpected_exits() {
    let panicked = |h: &mut History| h.ending.panics.push((2, "thread panicked".into()));
    violated(mutated("alive", panicked), "member 2: thread panicked");
    let exited = |h: &mut History| h.ending.ended_alone.push((1, "exit status 101".into()));
    violated(mutated("alive", exited), "member 1 exited unexpectedly: exit status 101");
}

#[test]
fn detects_failure_to_recover() {
    violated(mutated("recovery", |h| h.faults[0].recovered = None), "never recovered");
    violated(
        mutated("recovery", |h| h.faults[0].recovered = Some(61 * SECOND)),
        "recovered only after 31.000000 s",
    );
    valid(mutated("recovery", |h| h.faults[0].recovered = Some(59 * SECOND)));
    violated(mutated("recovery", |h| h.ending.healed_in = None), "did not converge");
}

#[test]
fn recovery_time_starts_when_quorum_returns() {
    let change = |quorum_lives| {
        move |h: &mut History| {
            h.faults[0].recovered = Some(65 * SECOND);
            h.faults.push(fault("kill-all", &[0, 1, 2], 25 * SECOND, 40 * SECOND));
            h.faults[1].quorum_lives = quorum_lives;
        }
    };
    valid(mutated("recovery", change(false)));
    violated(mutated("recovery", change(true)), "35.000000 s: kill of [0]");
}

#[test]
fn detects_outage_with_quorum() {
    valid(mutated("availability", outage(11, 20)));
    violated(mutated("availability", outage(11, 23)), "nothing acknowledged for 13.0");
    // The gap starts late in the fault, but early enough to count.
    violated(mutated("availability", outage(24, 40)), "nothing acknowledged for 17.0");
    // Near the end of the fault, the recovery deadline applies instead. Time before the fault does
    // not count.
    valid(mutated("availability", outage(27, 60)));
    violated(mutated("availability", outage(0, 60)), "nothing acknowledged for 50.0");
}

#[test]
fn ignores_outage_after_workload_ends() {
    let late = |h: &mut History| {
        h.run.duration = 17 * SECOND;
        h.ops.retain(|op| op.ended < 12 * SECOND);
    };
    valid(mutated("availability", late));
    let later = |h: &mut History| {
        late(h);
        h.run.duration = 23 * SECOND;
    };
    violated(mutated("availability", later), "nothing acknowledged for 11.");
}

#[test]
fn excuses_outage_without_quorum() {
    let with = |other: Fault| {
        move |h: &mut History| {
            outage(11, 29)(h);
            h.faults.push(other);
        }
    };
    let no_quorum =
        Fault { quorum_lives: false, ..fault("kill-all", &[0, 1, 2], 12 * SECOND, 14 * SECOND) };
    valid(mutated("availability", with(no_quorum)));
    // Each fault preserves a quorum, but together they do not.
    valid(mutated("availability", with(fault("pause", &[1], 12 * SECOND, 14 * SECOND))));
    let harmless = [
        fault("pause", &[0], 12 * SECOND, 14 * SECOND),
        fault("compact", &[], 12 * SECOND, 14 * SECOND),
        fault("pause", &[1], 50 * SECOND, 55 * SECOND),
    ];
    for other in harmless {
        violated(mutated("availability", with(other)), "nothing acknowledged");
    }
    let all_members = |h: &mut History| {
        outage(11, 29)(h);
        h.faults[0] = fault("clock", &[0, 1, 2], 10 * SECOND, 30 * SECOND);
    };
    violated(mutated("availability", all_members), "nothing acknowledged");
}

#[test]
fn vacuous_run_is_unknown() {
    unknown(mutated("coverage", |h| h.ops.clear()), "nothing was acknowledged");
    unknown(mutated("coverage", |h| h.faults.clear()), "kill did nothing");
    unknown(mutated("coverage", |h| h.faults[0].evidence = None), "no evidence");
    let one_of_two = |h: &mut History| {
        let unverified = Fault { evidence: None, ..h.faults[0].clone() };
        h.faults.push(unverified);
    };
    valid(mutated("coverage", one_of_two));
}

#[test]
fn detects_leader_change_under_rough_nemesis() {
    let rough = |terms: [u64; 2]| {
        move |history: &mut History| {
            history.run.nemesis = "rough".into();
            history.faults = vec![fault("rough", &[0, 1, 2], 10 * SECOND, 50 * SECOND)];
            let sample = |(at, term): (u64, u64)| Sample {
                at: at * SECOND,
                member: 0,
                state: Some(MemberState { leads: true, term, ..MemberState::default() }),
            };
            // The first sample precedes the fault and may be from the initial election.
            history.samples = [(1, 1), (20, terms[0]), (30, terms[1])].map(sample).into();
        }
    };
    valid(mutated("steady", rough([3, 3])));
    violated(mutated("steady", rough([3, 5])), "1 leader changes, in terms {3, 5}");
}
