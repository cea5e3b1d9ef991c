//! Renders a synthetic run that exercises every report feature: `cargo run -p orrery-jepsen
//! --example demo_report -- DIRECTORY`.

use std::{fs, path::PathBuf};

use anyhow::{Context, Result};
use orrery_jepsen::{
    check::{CheckResult, Verdict},
    history::{Fault, FinalState, History, Kind, MemberState, Op, Run, Sample},
    matrix::summary::{Cell, index_html},
    report::{self, Links},
};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};

const SECOND: u64 = 1_000_000_000;
const DURATION_SECS: u64 = 60;
const MEMBERS: usize = 5;
const CLIENTS: u64 = 12;

/// Name, members, description, start and end in seconds, and whether it hit the leader.
type FaultSpec = (&'static str, &'static [usize], &'static str, f64, f64, bool);

const FAULTS: [FaultSpec; 10] = [
    ("kill", &[0], "SIGKILL to the leader, started again after 4 s", 5.0, 9.0, true),
    ("partition-leader", &[2], "member 2 isolated from all peers", 14.0, 19.0, true),
    ("pause", &[1, 3], "SIGSTOP to two followers", 17.0, 22.0, false),
    ("packet-loss", &[0, 1, 2, 3, 4], "30 % of packets between members", 26.0, 32.0, false),
    ("clock-jump", &[4], "4 h forward, then back", 30.0, 33.0, false),
    ("compact", &[], "compaction at revision 3,120", 24.0, 24.0, false),
    ("defragment", &[3], "defragmentation of member 3", 35.0, 35.0, false),
    ("disk-full", &[2], "volume of member 2 is full", 37.0, 42.0, false),
    ("power-loss", &[1], "member 1 lost its unsynced writes", 45.0, 48.5, true),
    ("remove-member", &[4], "member 4 removed and re-added", 51.0, 54.0, false),
];

fn main() -> Result<()> {
    let dir = std::env::args().nth(1).map(PathBuf::from).context("missing DIRECTORY")?;
    fs::create_dir_all(&dir)?;
    let history = history();
    let links = Links {
        history: Some("history.jsonl".to_owned()),
        others: (0..MEMBERS)
            .map(|member| (format!("log of member {member}"), format!("member-{member}.log")))
            .collect(),
    };
    fs::write(dir.join("violated.html"), report::html(&history, &results(true), &links))?;
    fs::write(dir.join("valid.html"), report::html(&history, &results(false), &links))?;
    let cells = cells(&history);
    fs::write(dir.join("index.html"), index_html(&cells))?;
    Ok(())
}

/// Builds a matrix of variations on `history`, including some etcd runs.
fn cells(history: &History) -> Vec<Cell> {
    let mut rng = StdRng::seed_from_u64(7);
    let mut cells = Vec::new();
    let workloads = ["append", "bank", "lease", "lock-fenced", "register", "set", "watch"];
    let nemeses = ["kill", "partition-leader", "pause", "power-loss-minority", "clock-jump", "all"];
    for (row, workload) in workloads.iter().enumerate() {
        for (column, nemesis) in nemeses.iter().enumerate().filter(|n| (row + n.0) % 4 != 3) {
            let i = row * nemeses.len() + column;
            let seed = 4_217_000 + i as u64;
            let violated = i == 16;
            let mut cell = Cell::from(history, &results(violated), "1de4450c0ffee");
            (cell.workload, cell.nemesis) = ((*workload).to_owned(), (*nemesis).to_owned());
            (cell.seed, cell.members) = (seed, [3, 3, 5][i % 3]);
            cell.report = if violated { "violated.html" } else { "valid.html" }.to_owned();
            cell.faults.truncate(1 + i % 3);
            let mut etcd = Cell { server: "etcd 3.6.5".to_owned(), ..cell.clone() };
            etcd.report = String::new();
            for fault in cell.faults.iter_mut().chain(&mut etcd.faults) {
                fault.recovery_s = Some(rng.random_range(0.05..1.6));
            }
            cells.push(cell);
            if i.is_multiple_of(5) {
                cells.push(etcd);
            }
        }
    }
    cells
}

fn history() -> History {
    let mut rng = StdRng::seed_from_u64(42);
    History {
        run: Run {
            server: "orrery 0.1.0".to_owned(),
            workload: "append".to_owned(),
            nemesis: "all".to_owned(),
            seed: 4_217_003,
            members: MEMBERS,
            duration: DURATION_SECS * SECOND,
            began_at: "2026-11-21T19:55:10Z".to_owned(),
        },
        ops: ops(&mut rng),
        calls: Vec::new(),
        watches: Vec::new(),
        faults: FAULTS.iter().map(fault).collect(),
        samples: samples(),
        ending: FinalState {
            healed_in: Some(1_840_000_000),
            hashes: (0..MEMBERS).map(|member| (member, (0x5eed_c0de, 3_120))).collect(),
            hash_revision: 9_118,
            ..FinalState::default()
        },
    }
}

fn nanos(seconds: f64) -> u64 {
    (seconds * 1e9) as u64
}

fn fault((name, members, detail, from, to, leader): &FaultSpec) -> Fault {
    let recovered = (*name != "disk-full").then_some(nanos(to + 0.03 * from));
    let evidence = match *leader {
        true => Some(format!("leader changed; {} requests failed", (from * 3.0) as u64)),
        false if *name == "clock-jump" => None,
        false => Some(format!("{} requests failed or were late", (from * 2.0) as u64)),
    };
    Fault {
        name: (*name).to_owned(),
        members: members.to_vec(),
        detail: (*detail).to_owned(),
        began: nanos(*from),
        ended: nanos(*to),
        recovered,
        outage: 0,
        evidence,
        healthy: Vec::new(),
        quorum_lives: *name != "pause",
        hit_leader: *leader,
    }
}

/// Returns whether `member` is unreachable at time `at`, and whether the cluster is leaderless.
fn fault_state(at: f64, member: usize) -> (bool, bool) {
    let during = |(name, members, _, from, to, _): &&FaultSpec| {
        (*from..*to).contains(&at)
            && members.contains(&member)
            && !matches!(*name, "packet-loss" | "clock-jump" | "disk-full")
    };
    let leaderless =
        FAULTS.iter().any(|(.., from, _, hit)| *hit && (*from..from + 1.4).contains(&at));
    (FAULTS.iter().any(|spec| during(&spec)), leaderless)
}

fn ops(rng: &mut StdRng) -> Vec<Op> {
    let mut ops = Vec::new();
    for client in 0..CLIENTS {
        let (mut process, mut at) = (client, rng.random_range(0.0..0.05));
        while at < DURATION_SECS as f64 {
            let op = op(rng, process, client as usize % MEMBERS, at, ops.len());
            at = op.ended as f64 / 1e9 + rng.random_range(0.002..0.09);
            if op.kind == Kind::Info {
                process += CLIENTS;
            }
            ops.push(op);
        }
    }
    ops.sort_by_key(|op| op.ended);
    ops
}

fn op(rng: &mut StdRng, process: u64, member: usize, at: f64, count: usize) -> Op {
    let (down, leaderless) = fault_state(at, member);
    let lossy = (26.0..32.0).contains(&at);
    let spread: f64 = rng.random_range(0.0..1.0);
    let mut latency = 0.0012 * (1.0 + 9.0 * spread.powi(6)) * if lossy { 30.0 } else { 1.0 };
    let (mut kind, mut error) = (Kind::Ok, "");
    if down && rng.random_bool(0.6) {
        (kind, latency, error) = (Kind::Info, 1.0, "DeadlineExceeded: context deadline exceeded");
    } else if leaderless && rng.random_bool(0.7) {
        (kind, error) = (Kind::Fail, "Unavailable: etcdserver: no leader");
        latency = 0.0006 + spread * 0.02;
    } else if leaderless {
        latency = 0.3 + spread;
    }
    let key = format!("k{}", rng.random_range(0..8));
    let reads = rng.random_bool(0.5);
    let f = if reads { "read" } else { "append" };
    let value = if reads { Value::Null } else { json!(count) };
    let result = match kind {
        Kind::Ok if reads => json!([count / 9, count / 5, count / 3]),
        Kind::Ok => json!(count),
        Kind::Fail | Kind::Info => Value::Null,
    };
    let (began, ended) = (nanos(at), nanos(at + latency));
    let revision = if kind == Kind::Ok { count as i64 } else { 0 };
    let (f, error, key) = (f.to_owned(), error.to_owned(), Some(key));
    Op { process, member, f, key, value, began, ended, kind, result, revision, error }
}

fn samples() -> Vec<Sample> {
    let mut samples = Vec::new();
    for tick in 0..DURATION_SECS * 5 {
        let at = tick as f64 / 5.0;
        let lost = FAULTS.iter().filter(|(.., from, _, hit)| *hit && at >= from + 1.4).count();
        let leader = [0, 2, 1, 3][lost.min(3)];
        for member in 0..MEMBERS {
            let (down, leaderless) = fault_state(at, member);
            let late = FAULTS.iter().any(|(_, members, _, _, to, _)| {
                members.len() < 3 && members.contains(&member) && (*to..to + 1.5).contains(&at)
            });
            let lag = if late { 120 } else { (member as u64 * 7 + tick) % 97 / 94 };
            let applied = (tick * 30).saturating_sub(lag);
            let state = MemberState {
                leads: member == leader && !leaderless,
                is_learner: member == 4 && (54.0..57.0).contains(&at),
                term: 2 + 2 * lost as u64,
                applied,
                revision: applied as i64,
                db_size: 20_000_000 + applied as i64 * 1500 + member as i64 * 400_000,
            };
            samples.push(Sample { at: nanos(at), member, state: (!down).then_some(state) });
        }
    }
    samples
}

fn results(violated: bool) -> Vec<CheckResult> {
    let result = |name: &str, verdict, checked, notes: &[&str]| CheckResult {
        name: name.to_owned(),
        verdict,
        checked,
        notes: notes.iter().map(|note| (*note).to_owned()).collect(),
    };
    let replay = match violated {
        true => Verdict::Violated(
            "revision 3,817: member 2 answered a read of k3 with [12, 40], but the model has \
             [12, 40, 71].\n  71 was appended by process 4 at revision 3,790 (acknowledged at \
             18.204 s)\n  the read began at 19.377 s and ended at 19.381 s at member 2, which was \
             cut off from 14.0 s to 19.0 s\nA linearizable read must see what was acknowledged \
             before it began."
                .to_owned(),
        ),
        false => Verdict::Valid,
    };
    let late = match violated {
        true => Verdict::Unknown("k5: not decided within 30 s (1,204 operations)".to_owned()),
        false => Verdict::Valid,
    };
    vec![
        result("replay", replay, 12_345, &["revisions 1 to 9,118", "reads at old revisions: 211"]),
        result("linearizable", late, 8, &["longest key: 1,204 operations, 3.2 s"]),
        result("transactions", Verdict::Valid, 6_120, &["cycles: none", "unfinished: 41"]),
        result("watch", Verdict::Valid, 9_044, &["12 watchers, 31 resumed"]),
        result("hashes", Verdict::Valid, 5, &["revision 9,118: 5 equal hashes"]),
        result("recovery", Verdict::Valid, 10, &["slowest: 1.53 s of 10 s"]),
        result("coverage", Verdict::Valid, 10, &["9 of 10 faults took effect", "3 leaders lost"]),
        result("logs", Verdict::Valid, 5, &[]),
    ]
}
