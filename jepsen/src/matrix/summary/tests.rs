//! Tests for matrix cells and their summaries.

use std::collections::BTreeMap;

use serde_json::Value;

use super::*;
use crate::{
    check::fixtures::ok,
    history::{Op, Run},
};

const SECOND: Nanos = 1_000_000_000;
const HOSTILE: &str = "</pre><script>a</script> | b\n# c\n```\n\"'&\0";

fn result(name: &str, verdict: Verdict) -> CheckResult {
    CheckResult { name: name.to_owned(), verdict, checked: 10, notes: Vec::new() }
}

/// Returns a run with 100 operations and one fault per recovery time (in milliseconds).
fn history(server: &str, recoveries: &[Option<u64>]) -> History {
    let op = |i: u64| Op {
        began: i * SECOND / 20,
        ended: i * SECOND / 20 + i * 1_000_000,
        kind: if i <= 90 { Kind::Ok } else { Kind::Fail },
        ..ok("read", Value::Null, Value::Null)
    };
    let fault = |recovery: &Option<u64>| Fault {
        name: "kill".to_owned(),
        members: vec![0],
        detail: String::new(),
        began: SECOND,
        ended: 2 * SECOND,
        outage: 0,
        recovered: recovery.map(|after| 2 * SECOND + after * 1_000_000),
        evidence: Some("it was gone".to_owned()),
        healthy: Vec::new(),
        quorum_lives: true,
        hit_leader: true,
    };
    let mut history = History {
        run: Run {
            server: server.to_owned(),
            workload: "register".to_owned(),
            nemesis: "kill".to_owned(),
            seed: 7,
            members: 3,
            duration: 10 * SECOND,
            began_at: "2026-11-21T20:00:00Z".to_owned(),
        },
        ops: (1..=100).map(op).collect(),
        faults: recoveries.iter().map(fault).collect(),
        ..History::default()
    };
    history.ending.leaders = BTreeMap::from([(2, 0), (4, 1), (5, 0)]);
    history
}

fn cell(server: &str, recoveries: &[Option<u64>], verdict: Verdict) -> Cell {
    Cell::from(&history(server, recoveries), &[result("replay", verdict)], "abcdef0")
}

/// Returns the text of the manual's tables.
fn text_of(cells: &[Cell]) -> String {
    let text = |block| match block {
        results::Block::Text(text) => text + "\n",
        results::Block::Table(table) => {
            let rows = [table.head].into_iter().chain(table.rows);
            rows.map(|row| format!("| {} |\n", row.join(" | "))).collect()
        }
    };
    tables(cells).into_iter().map(text).collect()
}

/// Asserts that the page is well-formed and has no script.
#[track_caller]
fn check(html: &str) {
    orrery_testkit::assert_well_formed(html);
    assert!(!html.contains("<script"), "unexpected script");
}

#[test]
fn cell_summarizes_run() {
    let cell = cell("orrery 0.1.0", &[Some(300), None], Verdict::Valid);
    assert_eq!(cell.verdict, Validity::Valid);
    assert_eq!(cell.steps, Counts { ok: 90, fail: 10, info: 0 });
    assert_eq!((cell.p50_ms, cell.p99_ms), (Some(45.0), Some(90.0)));
    assert_eq!(cell.throughput, 9.0);
    assert_eq!(cell.leaders_lost, 2);
    assert_eq!(cell.faults[0].recovery_s, Some(0.3));
    assert_eq!(cell.faults[1].recovery_s, None);
}

#[test]
fn run_without_checks_is_unknown() {
    assert_eq!(Cell::from(&history("orrery", &[]), &[], "").verdict, Validity::Unknown);
}

#[test]
fn cells_round_trip_and_rerun_overwrites() {
    let directory = tempfile::tempdir().unwrap();
    let results = directory.path().join("results");
    assert_eq!(Cell::read_all(&results).unwrap(), []);
    let unknown = Verdict::Unknown(HOSTILE.to_owned());
    let (orrery, etcd) =
        (cell("orrery", &[Some(1)], unknown), cell("etcd 3.6", &[], Verdict::Valid));
    cell("orrery", &[], Verdict::Valid).write(&results).unwrap();
    orrery.write(&results).unwrap();
    etcd.write(&results).unwrap();
    assert_eq!(Cell::read_all(&results).unwrap(), [etcd, orrery]);
    std::fs::write(&results, "{").unwrap();
    let error = Cell::read_all(&results).unwrap_err().to_string();
    assert!(error.contains("results:1"), "{error}");
}

#[test]
fn recovery_is_compared_with_etcd_at_same_seed() {
    let mut other_seed = cell("etcd 3.6.0", &[Some(9_990)], Verdict::Valid);
    other_seed.seed = 8;
    let cells = [
        other_seed,
        cell("orrery 0.1.0", &[Some(300), Some(100), Some(500), None], Verdict::Valid),
        cell("etcd 3.6.0", &[Some(1_200), Some(1_200), Some(1_400)], Verdict::Valid),
    ];
    let text = text_of(&cells);
    assert!(text.contains("| kill | 0.00 s | 0.00 s | **1 timed out** | 1.40 s |"), "{text}");
    assert!(text.contains("| kill | 1 of 1 | register | 4 | 0.30 s | **1 timed out** |"), "{text}");
    assert!(verdict(&cells).contains("**1 cell: 1 valid, 0 violated, 0 unknown.**"));
    let html = index_html(&cells);
    check(&html);
    assert!(html.contains(">300 ms (0.25×)<"), "{html}");
}

#[test]
fn failures_are_listed_first() {
    let cells = [
        cell("orrery", &[], Verdict::Valid),
        cell("orrery", &[], Verdict::Unknown("too late".to_owned())),
        cell("orrery", &[], Verdict::Violated("lost 3\nat revision 9".to_owned())),
    ];
    let text = text_of(&cells);
    let pos = |needle: &str| text.find(needle).unwrap_or_else(|| panic!("{needle} in {text}"));
    assert!(pos("### violated: register under kill, seed 7") < pos("### unknown: register"));
    assert!(pos("\n    lost 3\n    at revision 9\n") < pos("\n    too late\n"));
    assert!(pos("### unknown: register") < pos("| **1 of 3** |"));
    let html = index_html(&cells);
    check(&html);
    assert!(html.contains("A guarantee was violated"));
}

#[test]
fn escapes_hostile_text() {
    let mut cell = cell(HOSTILE, &[Some(1)], Verdict::Violated(HOSTILE.to_owned()));
    (cell.workload, cell.nemesis) = (HOSTILE.to_owned(), HOSTILE.to_owned());
    (cell.commit, cell.report) = (HOSTILE.to_owned(), HOSTILE.to_owned());
    check(&index_html(&[cell.clone()]));
    let cells = [cell];
    let text = verdict(&cells) + &text_of(&cells);
    for line in text.lines().filter(|line| !line.starts_with("    ")) {
        assert!(!line.contains("<script") || line.contains("\\<script"), "{line}");
        assert!(!line.starts_with("# c") && !line.starts_with("```"), "{line}");
    }
}

#[test]
fn renders_empty_matrix() {
    let html = index_html(&[]);
    check(&html);
    assert!(html.contains("Nothing was run yet"));
    assert!(verdict(&[]).contains("**0 cells"));
    assert!(text_of(&[]).contains("| nemesis |"));
}
