//! Tests of the HTML report.

use super::*;
use crate::sla::{
    probe::{Outcome, Probe},
    read_mode::ReadModes,
    run::{Fault, Region, Run},
};
use orrery_types::Level;

const HOSTILE: &str = "</script><script>alert('\"&\u{202e}')</script>";

fn run(name: &str) -> Run {
    let region = |failover_priority| Region { name: name.to_owned(), failover_priority };
    let fault = Fault {
        what: "region isolated".to_owned(),
        target: name.to_owned(),
        from: 10.0,
        until: 20.0,
        lost_regions: Vec::new(),
    };
    Run {
        server: name.to_owned(),
        read_modes: ReadModes::default(),
        began_unix_ms: 1_800_000_000_000,
        seconds: 60.0,
        regions: vec![region(Some(0)), region(None)],
        round_trips_ms: vec![vec![0.0, 84.0], vec![84.0, 0.0]],
        acts: vec![Op::Write, Op::Read(Level::Strong)],
        rate: 10.0,
        max_staleness_ms: 5000,
        faults: vec![fault],
        lost: 0,
        lost_at: Vec::new(),
        unread: 0,
        keys: 1,
    }
}

fn probe(act: Op, second: u64, outcome: Outcome, counter: u64) -> Probe {
    let due = second * NANOS;
    Probe {
        region: 1,
        member: 0,
        act,
        key: 0,
        due,
        sent: due,
        ended: due + 5_000_000,
        outcome,
        counter: Some(counter),
        revision: Some(1),
        token: None,
        error: None,
    }
}

#[track_caller]
fn check(history: &History, other: Option<&History>, expected: &str) {
    let (summary, other) = (Summary::new(history), other.map(|h| (Summary::new(h), h)));
    let other = other.as_ref().map(|(summary, history)| (*history, summary));
    let html = html((history, &summary), other);
    orrery_testkit::assert_well_formed(&html);
    assert!(html.contains(expected), "{expected}");
    assert!(!html.contains("<script"), "names are escaped");
    assert!(!html.contains("http://") || !html.contains("src="), "nothing is fetched");
}

#[test]
fn renders_empty_run_with_hostile_names() {
    let empty = History { run: run(HOSTILE), probes: Vec::new() };
    check(&empty, None, "PASSED");
    check(&empty, Some(&empty), "Details for");
}

#[test]
fn shows_violation_in_banner() {
    let probes = vec![
        probe(Op::Write, 1, Outcome::Done, 1),
        probe(Op::Read(Level::Strong), 5, Outcome::Done, 0),
    ];
    let history = History { run: run("eastus"), probes };
    check(&history, None, "FAILED");
    check(&history, None, "key 0 was 0, and 1 had been acknowledged");
}

#[test]
fn percent_never_rounds_up_to_100() {
    assert_eq!(percent(99.999_9), "99.999 %");
    assert_eq!(percent(100.0), "100 %");
}

#[test]
fn remote_run_reports_an_outage_without_a_known_fault() {
    let run = Run { round_trips_ms: Vec::new(), faults: Vec::new(), ..run("east") };
    let probes = [10, 47].map(|second| probe(Op::Write, second, Outcome::Done, second)).to_vec();
    let history = History { run, probes };
    check(&history, None, ">37 s<");
    check(&history, None, "<em>all regions</em>");
}

#[test]
fn run_without_an_acknowledged_write_fails_and_names_the_error() {
    let error = Some("ResourceExhausted: <database space exceeded>".to_owned());
    let probes = vec![Probe { error, ..probe(Op::Write, 1, Outcome::Failed, 1) }; 2];
    let history = History { run: run("eastus"), probes };
    check(&history, None, "FAILED");
    check(&history, None, "2 requests failed with: ResourceExhausted: &lt;database");
    let rows = objectives::rows(&[&Summary::new(&history)]);
    let mut reads = rows.iter().filter(|row| row[0].to_lowercase().contains("reads"));
    assert!(reads.all(|row| row[1] == "–"), "{rows:?}");
}

#[test]
fn endpoints_are_labelled_without_their_scheme() {
    let history = History { run: run("https://10.0.0.1:2379"), probes: Vec::new() };
    check(&history, None, ">10.0.0.1:2379<");
}

#[test]
fn compared_runs_are_named_by_their_read_modes() {
    let history = |mode: &str| {
        let read_modes = ReadModes { names: vec![mode.to_owned()], falling_back: Vec::new() };
        let probes = vec![probe(Op::Read(Level::Strong), 5, Outcome::Done, 0)];
        History { run: Run { read_modes, ..run("Orrery") }, probes }
    };
    let (first, second) = (history("commit-wait"), history("read-index"));
    check(&first, Some(&second), "read mode: commit-wait");
    check(&first, Some(&second), ">Orrery, read-index</th>");
    let rows = objectives::rows(&[&Summary::new(&first)]);
    let strong = rows.iter().find(|row| row[0].starts_with("P99 of strong reads")).unwrap();
    assert_eq!(strong[1], "5 ms");
}

#[test]
fn first_chart_has_strong_reads_and_names_each_of_several_short_faults() {
    let mut history = History { run: run("eastus"), probes: Vec::new() };
    let first = history.run.faults[0].clone();
    let fault = |from| Fault { from, until: from + 2.0, ..first.clone() };
    history.run.faults = [50.0, 54.0, 58.0].map(fault).into();
    for width in [Width::Wide, Width::Narrow] {
        let svg = diagram::svg(&[(&history, &Summary::new(&history))], width);
        for expected in [">strong<", ">3<", ">3. region isolated: eastus<"] {
            assert!(svg.contains(expected), "{expected}");
        }
    }
}
