//! Tests of `orrery chaos` and `orrery sla`, on Orrery and on etcd.

use std::{
    io::{BufRead, BufReader, Lines},
    process::{Child, ChildStdout, Command, Stdio},
    time::Duration,
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::Value;

use super::{Cluster, command, etcd, orrery, runs, text};

/// Nearby regions, to keep the tests fast.
const REGIONS: [&str; 2] = ["--regions", "eastus,eastus2,centralus"];

/// Runs `orrery sla` while injecting `faults`, and returns its JSON report.
fn probes_during(cluster: &Cluster, faults: &[&[&str]]) -> Value {
    let mut sla = Command::new(testkit::orrery());
    sla.current_dir(cluster.dir.path()).args(["sla", "--for", "1h", "--rate", "20"]);
    sla.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut sla = sla.spawn().unwrap();
    let mut said = BufReader::new(sla.stderr.take().unwrap()).lines();
    assert_eq!(said.next().unwrap().unwrap(), "probing for 3600s");
    for fault in faults {
        cluster.runs(&[&["chaos"], *fault, &["--for", "1s"]].concat());
    }
    kill(Pid::from_raw(sla.id() as i32), Signal::SIGTERM).unwrap();
    let is_kept = sla.wait().unwrap().success();
    let read = |extension: &str| {
        std::fs::read_to_string(cluster.dir.path().join(format!("sla-report.{extension}"))).unwrap()
    };
    for extension in ["html", "svg"] {
        orrery_plot::wellformed::check(&read(extension)).unwrap();
    }
    let report: Value = serde_json::from_str(&read("json")).unwrap();
    let (run, kept) = (&report["run"], &report["consistency"]);
    assert!(is_kept, "consistency violation or lost write: {run} {kept}");
    report
}

/// A drill of two faults that target the leader.
const DRILL: [&str; 8] =
    ["drill", "--kinds", "kill,switch", "--faults", "2", "--leader", "--settle", "1s"];

#[track_caller]
fn check(report: &Value, server: &str, levels: &[&str]) {
    assert!(report["run"]["server"].as_str().unwrap().starts_with(server), "{report}");
    let faults = report["run"]["faults"].as_array().unwrap();
    let faults: Vec<&str> = faults.iter().map(|fault| fault["what"].as_str().unwrap()).collect();
    assert_eq!(faults, ["planned switch", "member killed", "planned switch"]);
    let reads = report["consistency"].as_array().unwrap();
    let read: Vec<&str> = reads.iter().map(|it| it["level"].as_str().unwrap()).collect();
    assert_eq!(read, levels);
    for row in report["rows"].as_array().unwrap() {
        assert!(row["tally"]["done"].as_u64().unwrap() > 0, "{row}");
    }
}

#[test]
fn a_report_says_what_faults_cost_clients() {
    let cluster = Cluster::up(&REGIONS);
    let report = probes_during(&cluster, &[&["switch", "centralus"], &DRILL]);
    check(&report, "Orrery ", &["eventual", "prefix", "session", "bounded", "strong"]);
}

/// Injects a fault that lasts until it is stopped. Returns the `chaos` process and its remaining
/// output.
pub(super) fn broken(cluster: &Cluster, fault: &[&str]) -> (Child, Lines<BufReader<ChildStdout>>) {
    let mut tool = command(cluster.dir.path(), &[&["chaos"], fault, &["--for", "1h"]].concat());
    let mut tool = tool.stdout(Stdio::piped()).spawn().unwrap();
    let mut said = BufReader::new(tool.stdout.take().unwrap()).lines();
    assert!(said.next().unwrap().unwrap().contains("in force"));
    (tool, said)
}

/// Runs each fault kind that does not need to take out the leader.
#[test]
fn what_is_broken_is_whole_afterwards() {
    let cluster = Cluster::up(&REGIONS);
    for fault in [
        &["isolate", "eastus2"][..],
        &["isolate-member", "centralus-0"],
        &["lose-zone", "eastus2/1"],
        &["slow", "leader", "--by", "50ms"],
        &["cut", "centralus", "eastus2"],
    ] {
        let said = cluster.runs(&[&["chaos"], fault, &["--for", "500ms"]].concat());
        assert!(said.contains(", undone"), "{said}");
        let verified = cluster.runs(&["verify"]);
        assert!(verified.contains("All checks passed."), "after {fault:?}: {verified}");
    }
}

/// With the injector and the WAN emulator killed, only the foreground command can undo the fault.
#[test]
fn what_is_broken_is_undone_also_when_whoever_did_it_is_killed() {
    let cluster = Cluster::up(&REGIONS);
    let (mut losing, _said) = broken(&cluster, &["lose-region", "centralus"]);
    let processes = cluster.processes();
    let chaos = processes.iter().find(|(name, _)| name.starts_with("chaos-")).unwrap();
    for pid in [processes["wan"], *chaos.1] {
        kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
    }
    assert!(!losing.wait().unwrap().success());
    // The fault is also undone on SIGTERM while the WAN emulator is down.
    let (mut killing, mut said) = broken(&cluster, &["kill", "eastus2-0"]);
    let network = cluster.processes()["wan"];
    kill(Pid::from_raw(network), Signal::SIGKILL).unwrap();
    while runs(network) {
        std::thread::sleep(Duration::from_millis(5));
    }
    kill(Pid::from_raw(killing.id() as i32), Signal::SIGTERM).unwrap();
    assert!(said.next().unwrap().unwrap().contains("undone"));
    assert!(killing.wait().unwrap().success());
    let verified = cluster.runs(&["verify"]);
    assert!(verified.contains("All checks passed."), "{verified}");
}

/// Both the foreground command and the injector are killed.
#[test]
fn what_is_broken_for_good_is_undone_by_the_next_up() {
    let cluster = Cluster::up(&REGIONS);
    let (mut pausing, _said) = broken(&cluster, &["pause", "eastus2-0"]);
    pausing.kill().unwrap();
    pausing.wait().unwrap();
    let processes = cluster.processes();
    let chaos = processes.iter().find(|(name, _)| name.starts_with("chaos-")).unwrap();
    kill(Pid::from_raw(*chaos.1), Signal::SIGKILL).unwrap();
    while runs(*chaos.1) {
        std::thread::sleep(Duration::from_millis(5));
    }
    cluster.runs(&["up"]);
    let verified = cluster.runs(&["verify"]);
    assert!(verified.contains("All checks passed."), "{verified}");
}

/// Simulates an upgrade during the fault.
#[test]
fn what_is_broken_is_undone_also_when_the_program_was_replaced() {
    let cluster = Cluster::up(&REGIONS);
    let program = cluster.dir.path().join("orrery");
    std::fs::copy(testkit::orrery(), &program).unwrap();
    let mut killing = Command::new(&program);
    killing.current_dir(cluster.dir.path()).args(["chaos", "kill", "eastus2-0", "--for", "2s"]);
    let mut killing = killing.stdout(Stdio::piped()).spawn().unwrap();
    let mut said = BufReader::new(killing.stdout.take().unwrap()).lines();
    assert!(said.next().unwrap().unwrap().contains("in force"));
    std::fs::remove_file(&program).unwrap();
    assert!(said.next().unwrap().unwrap().contains("undone"));
    assert!(killing.wait().unwrap().success());
    assert!(runs(cluster.processes()["eastus2-0"]));
}

/// Otherwise, undoing the fault would restart a member that `down` has stopped.
#[test]
fn down_ends_faults_too_and_one_more_fault_would_leave_no_majority() {
    let cluster = Cluster::up(&REGIONS);
    let (mut killing, mut said) = broken(&cluster, &["kill", "centralus-0"]);
    let second = orrery(cluster.dir.path(), &["chaos", "kill", "eastus2-0", "--for", "1s"]);
    let refused = text(&second.stderr);
    assert!(refused.contains("1 of 3 members that vote would be left, no majority"), "{refused}");
    cluster.runs(&["down", "--keep-data"]);
    assert!(killing.wait().unwrap().success());
    assert!(said.next().unwrap().unwrap().contains("undone"));
    let processes = cluster.processes();
    assert!(processes.values().all(|pid| !runs(*pid)), "{processes:?}");
}

/// The first member accepts connections but never responds.
#[test]
fn a_member_that_hangs_keeps_nobody_from_looking_at_regions() {
    let cluster = Cluster::up(&REGIONS);
    let (mut pausing, _said) = broken(&cluster, &["pause", "eastus-0"]);
    let listed = cluster.runs(&["region", "list"]);
    assert!(listed.contains("eastus2-0"), "{listed}");
    cluster.runs(&["down"]);
    assert!(pausing.wait().unwrap().success());
}

#[test]
fn members_may_be_an_etcds() {
    let Some(program) = etcd::program("etcd") else { return };
    let cluster = Cluster::up(&[&REGIONS[..], &["--server", program.to_str().unwrap()]].concat());
    let verified = cluster.runs(&["verify"]);
    assert!(verified.contains("All checks passed."), "{verified}");
    let report = probes_during(&cluster, &[&["switch", "centralus"], &DRILL]);
    check(&report, "etcd 3.", &["prefix", "strong"]);
    let refused = orrery(cluster.dir.path(), &["sla", "--levels", "strong,bounded"]);
    assert!(text(&refused.stderr).contains("--levels bounded: members that are no Orrery"));
    // The cluster still runs etcd when `--server` is omitted.
    cluster.runs(&["down", "--keep-data"]);
    cluster.runs(&["up"]);
    assert!(cluster.runs(&["verify"]).contains("All checks passed."));
}
