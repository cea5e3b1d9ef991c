//! Tests of `orrery chaos` and `orrery sla`, on Orrery and on etcd.

use std::{
    io::{BufRead, BufReader, Lines},
    process::{Child, ChildStdout, Command, Stdio},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::Value;

use super::{Cluster, command, etcd, is_running, orrery, text, wait_exit};

/// Nearby regions, to keep the tests fast.
const REGIONS: [&str; 2] = ["--regions", "eastus,eastus2,centralus"];

/// Runs `orrery sla` while injecting `faults`, and returns its JSON report.
fn run_sla(cluster: &Cluster, faults: &[&[&str]]) -> Value {
    let mut sla = Command::new(orrery_testkit::orrery());
    sla.current_dir(cluster.dir.path()).args(["sla", "--for", "1h", "--rate", "20"]);
    sla.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut sla = sla.spawn().unwrap();
    let mut out = BufReader::new(sla.stderr.take().unwrap()).lines();
    assert_eq!(out.next().unwrap().unwrap(), "probing for 3600s");
    for fault in faults {
        cluster.run(&[&["chaos"], *fault, &["--for", "1s"]].concat());
    }
    kill(Pid::from_raw(sla.id() as i32), Signal::SIGTERM).unwrap();
    let passed = sla.wait().unwrap().success();
    let read = |extension: &str| {
        std::fs::read_to_string(cluster.dir.path().join(format!("sla-report.{extension}"))).unwrap()
    };
    for extension in ["html", "svg"] {
        orrery_testkit::assert_well_formed(&read(extension));
    }
    let report: Value = serde_json::from_str(&read("json")).unwrap();
    let (run, consistency) = (&report["run"], &report["consistency"]);
    assert!(passed, "consistency violation or lost write: {run} {consistency}");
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
    let actual: Vec<&str> = reads.iter().map(|r| r["level"].as_str().unwrap()).collect();
    assert_eq!(actual, levels);
    for row in report["rows"].as_array().unwrap() {
        assert!(row["tally"]["done"].as_u64().unwrap() > 0, "{row}");
    }
}

#[test]
fn sla_report_covers_faults() {
    let cluster = Cluster::up(&REGIONS);
    let report = run_sla(&cluster, &[&["switch", "centralus"], &DRILL]);
    check(&report, "Orrery ", &["eventual", "prefix", "session", "bounded", "strong"]);
}

/// Injects a fault that lasts until it is stopped. Returns the `chaos` process and its remaining
/// output.
pub(super) fn inject(cluster: &Cluster, fault: &[&str]) -> (Child, Lines<BufReader<ChildStdout>>) {
    let mut tool = command(cluster.dir.path(), &[&["chaos"], fault, &["--for", "1h"]].concat());
    let mut tool = tool.stdout(Stdio::piped()).spawn().unwrap();
    let mut out = BufReader::new(tool.stdout.take().unwrap()).lines();
    assert!(out.next().unwrap().unwrap().contains("active after"));
    (tool, out)
}

/// Runs each fault kind that does not need to take out the leader.
#[test]
fn cluster_is_healthy_after_each_fault() {
    let cluster = Cluster::up(&REGIONS);
    for fault in [
        &["isolate", "eastus2"][..],
        &["isolate-member", "centralus-0"],
        &["lose-zone", "eastus2/1"],
        &["slow", "leader", "--by", "50ms"],
        &["cut", "centralus", "eastus2"],
    ] {
        let out = cluster.run(&[&["chaos"], fault, &["--for", "500ms"]].concat());
        assert!(out.contains(", undone"), "{out}");
        let summary = cluster.run(&["verify"]);
        assert!(summary.contains("All checks passed."), "after {fault:?}: {summary}");
    }
}

/// With the injector and the WAN emulator killed, only the foreground command can undo the fault.
#[test]
fn undoes_fault_after_injector_is_killed() {
    let cluster = Cluster::up(&REGIONS);
    let (mut first, _out) = inject(&cluster, &["lose-region", "centralus"]);
    let processes = cluster.processes();
    let chaos = processes.iter().find(|(name, _)| name.starts_with("chaos-")).unwrap();
    for pid in [processes["wan"], *chaos.1] {
        kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
    }
    assert!(!first.wait().unwrap().success());
    // The fault is also undone on SIGTERM while the WAN emulator is down.
    let (mut child, mut out) = inject(&cluster, &["kill", "eastus2-0"]);
    let wan = cluster.processes()["wan"];
    kill(Pid::from_raw(wan), Signal::SIGKILL).unwrap();
    wait_exit(wan);
    kill(Pid::from_raw(child.id() as i32), Signal::SIGTERM).unwrap();
    assert!(out.next().unwrap().unwrap().contains("undone"));
    assert!(child.wait().unwrap().success());
    cluster.assert_healthy();
}

/// Both the foreground command and the injector are killed.
#[test]
fn up_undoes_orphaned_fault() {
    let cluster = Cluster::up(&REGIONS);
    let (mut child, _out) = inject(&cluster, &["pause", "eastus2-0"]);
    child.kill().unwrap();
    child.wait().unwrap();
    let processes = cluster.processes();
    let chaos = processes.iter().find(|(name, _)| name.starts_with("chaos-")).unwrap();
    kill(Pid::from_raw(*chaos.1), Signal::SIGKILL).unwrap();
    wait_exit(*chaos.1);
    cluster.run(&["up"]);
    cluster.assert_healthy();
}

/// Simulates an upgrade during the fault.
#[test]
fn undoes_fault_after_binary_is_replaced() {
    let cluster = Cluster::up(&REGIONS);
    let binary = cluster.dir.path().join("orrery");
    std::fs::copy(orrery_testkit::orrery(), &binary).unwrap();
    let mut child = Command::new(&binary);
    child.current_dir(cluster.dir.path()).args(["chaos", "kill", "eastus2-0", "--for", "2s"]);
    let mut child = child.stdout(Stdio::piped()).spawn().unwrap();
    let mut out = BufReader::new(child.stdout.take().unwrap()).lines();
    assert!(out.next().unwrap().unwrap().contains("active after"));
    std::fs::remove_file(&binary).unwrap();
    assert!(out.next().unwrap().unwrap().contains("undone"));
    assert!(child.wait().unwrap().success());
    assert!(is_running(cluster.processes()["eastus2-0"]));
}

/// Otherwise, undoing the fault would restart a member that `down` has stopped.
#[test]
fn chaos_preserves_quorum_and_down_clears_faults() {
    let cluster = Cluster::up(&REGIONS);
    let (mut child, mut out) = inject(&cluster, &["kill", "centralus-0"]);
    let second = orrery(cluster.dir.path(), &["chaos", "kill", "eastus2-0", "--for", "1s"]);
    let err = text(&second.stderr);
    assert!(err.contains("1 of 3 voters would be left, no majority"), "{err}");
    cluster.run(&["down", "--keep-data"]);
    assert!(child.wait().unwrap().success());
    assert!(out.next().unwrap().unwrap().contains("undone"));
    let processes = cluster.processes();
    assert!(processes.values().all(|pid| !is_running(*pid)), "{processes:?}");
}

/// The first member accepts connections but never responds.
#[test]
fn region_list_skips_hung_member() {
    let cluster = Cluster::up(&REGIONS);
    let (mut child, _out) = inject(&cluster, &["pause", "eastus-0"]);
    let list = cluster.run(&["region", "list"]);
    assert!(list.contains("eastus2-0"), "{list}");
    cluster.run(&["down"]);
    assert!(child.wait().unwrap().success());
}

#[test]
fn runs_with_etcd_members() {
    let Some(binary) = etcd::find_binary("etcd") else { return };
    let cluster = Cluster::up(&[&REGIONS[..], &["--server", binary.to_str().unwrap()]].concat());
    cluster.assert_healthy();
    let report = run_sla(&cluster, &[&["switch", "centralus"], &DRILL]);
    check(&report, "etcd 3.", &["prefix", "strong"]);
    let output = orrery(cluster.dir.path(), &["sla", "--levels", "strong,bounded"]);
    assert!(text(&output.stderr).contains("--levels bounded: supported only by Orrery members"));
    let output = orrery(cluster.dir.path(), &["chaos", "hang-disk", "leader"]);
    assert!(text(&output.stderr).contains("disk faults are supported only by Orrery members"));
    // The cluster still runs etcd when `--server` is omitted.
    cluster.run(&["down", "--keep-data"]);
    cluster.run(&["up"]);
    cluster.assert_healthy();
}
