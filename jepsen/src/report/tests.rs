//! End-to-end report tests: well-formedness for arbitrary histories, and required content.

use serde_json::json;

use super::*;
use crate::{
    check::Verdict,
    history::{Call, Failure, Fault, FinalState, Kind, MemberState, Op, Outcome, Run, Sample},
};

const HOSTILE: &str = "</script><script>alert(1)</script>\"'&\0\u{202e} <img src=x onerror=y>";
const SECOND: u64 = 1_000_000_000;

fn op(process: u64, began: u64, kind: Kind) -> Op {
    Op {
        process,
        member: 1,
        f: HOSTILE.to_owned(),
        key: Some(HOSTILE.to_owned()),
        value: json!({ HOSTILE: [HOSTILE, 3] }),
        began,
        ended: began + 7_000_000,
        kind,
        result: json!(HOSTILE),
        revision: 9,
        error: HOSTILE.to_owned(),
    }
}

fn hostile() -> History {
    let fault = |name: &str, recovered| Fault {
        outage: 0,
        name: format!("{name} {HOSTILE}"),
        members: vec![0, 2],
        detail: HOSTILE.to_owned(),
        began: SECOND,
        ended: 3 * SECOND,
        recovered,
        evidence: recovered.map(|_| HOSTILE.to_owned()),
        healthy: Vec::new(),
        quorum_lives: false,
        hit_leader: true,
    };
    let state = MemberState {
        leads: true,
        is_learner: false,
        term: 3,
        applied: u64::MAX,
        revision: i64::MAX,
        db_size: i64::MIN,
    };
    let failure = Failure { code: HOSTILE.to_owned(), message: HOSTILE.to_owned() };
    let call = Call {
        process: 0,
        member: 0,
        began: 0,
        ended: u64::MAX,
        request: orrery_proto::etcdserverpb::PutRequest::default().into(),
        outcome: Outcome::Fail(failure),
    };
    let kinds = [Kind::Ok, Kind::Fail, Kind::Info];
    History {
        run: Run {
            server: HOSTILE.to_owned(),
            workload: HOSTILE.to_owned(),
            nemesis: HOSTILE.to_owned(),
            seed: 7,
            members: 3,
            duration: 10 * SECOND,
            began_at: HOSTILE.to_owned(),
        },
        ops: (0..30).map(|i| op(i % 4, i * SECOND / 4, kinds[i as usize % 3])).collect(),
        calls: vec![call],
        watches: Vec::new(),
        faults: vec![fault("kill", Some(4 * SECOND)), fault("compact", None)],
        samples: vec![
            Sample { at: 0, member: 0, state: Some(state) },
            Sample { at: SECOND, member: 0, state: None },
        ],
        ending: FinalState {
            panics: vec![(1, HOSTILE.to_owned())],
            hashes: [(0, (1, 2)), (1, (1, 2)), (2, (3, 2))].into(),
            ..FinalState::default()
        },
    }
}

fn result(verdict: Verdict) -> CheckResult {
    CheckResult { name: HOSTILE.to_owned(), verdict, checked: 0, notes: vec![HOSTILE.to_owned()] }
}

/// Asserts that the page is well-formed, ignoring its own script, and loads no external resources.
#[track_caller]
fn check(html: &str) {
    let (before, script) = html.split_once("<script>\n").expect("missing script");
    let (script, after) = script.split_once("</script>").expect("unterminated script");
    assert_eq!(script, timeline::SCRIPT);
    orrery_testkit::assert_well_formed(&format!("{before}{after}"));
    for banned in ["<script", "<img", "NaN", "http://", "https://", "@import", "url("] {
        let rest = format!("{before}{after}").replace("http://www.w3.org/2000/svg", "");
        assert!(!rest.contains(banned), "{banned}");
    }
}

#[test]
fn empty_report_is_well_formed_and_unknown() {
    let html = html(&History::default(), &[], &Links::default());
    check(&html);
    assert!(html.contains(">UNKNOWN<"));
}

#[test]
fn escapes_hostile_text() {
    let links = Links {
        history: Some("history.jsonl".to_owned()),
        others: vec![(HOSTILE.to_owned(), HOSTILE.to_owned())],
    };
    let verdicts = [
        result(Verdict::Valid),
        result(Verdict::Unknown(HOSTILE.to_owned())),
        result(Verdict::Violated(HOSTILE.to_owned())),
    ];
    let html = html(&hostile(), &verdicts, &links);
    check(&html);
    assert!(html.contains(">VIOLATED<"));
    assert!(html.contains("href=\"history.jsonl\""));
    assert!(html.contains("&lt;/script&gt;"));
    assert!(html.contains("<code>00000001</code> (compacted at 2) at 0, 1;"), "hashes that differ");
}

#[test]
fn shows_repro_command_and_evidence() {
    let mut history = hostile();
    history.run.workload = "register".to_owned();
    history.run.nemesis = "kill".to_owned();
    let proof = "register k1: read 3 at revision 9, but 4 was written".to_owned();
    let verdicts = [result(Verdict::Valid), result(Verdict::Violated(proof.clone()))];
    let html = html(&history, &verdicts, &Links::default());
    check(&html);
    assert!(html.contains("jepsen run --workload register --nemesis kill --seed 7 --members 3"));
    assert!(html.contains(&format!("<pre>{proof}</pre>")));
}

#[test]
fn truncates_long_timeline() {
    let mut history = hostile();
    history.ops = (0..10_500).map(|i| op(i % 9, i * 1_000_000, Kind::Ok)).collect();
    let html = html(&history, &[result(Verdict::Valid)], &Links::default());
    check(&html);
    assert_eq!(html.matches("class=\"op ok\"").count(), 10_000);
    assert!(html.contains("The first 10,000 of 10,500 are shown."));
}
