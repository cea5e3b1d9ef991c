//! Tests of `orrery up` with read regions and a witness.

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::Value;

use super::{Cluster, command, measure::inject, orrery, text};

/// Returns each member's name and role, as the cluster reports them.
fn roles(cluster: &Cluster) -> Vec<(String, String)> {
    let list = cluster.run(&["region", "list", "-w", "json"]);
    let list: Value = serde_json::from_str(&list).unwrap();
    let locations = list["locations"].as_array().unwrap().iter();
    let members = locations.flat_map(|location| location["members"].as_array().unwrap());
    let string = |value: &Value| value.as_str().unwrap().to_owned();
    members.map(|member| (string(&member["name"]), string(&member["role"]))).collect()
}

#[track_caller]
fn check(cluster: &Cluster, expected: &[(&str, &str)]) {
    let owned = |(name, role): &(&str, &str)| ((*name).to_owned(), (*role).to_owned());
    assert_eq!(roles(cluster), expected.iter().map(owned).collect::<Vec<_>>());
    let report = cluster.run(&["verify"]);
    assert!(report.contains("All checks passed."), "{report}");
}

#[test]
fn adds_and_removes_read_region() {
    let one = ["--regions", "eastus", "--members-per-region", "1", "--read-regions", "eastus2"];
    let cluster = Cluster::up(&one);
    check(&cluster, &[("eastus-0", "voter"), ("eastus2-0", "read")]);
    cluster.run(&["up", "--read-regions="]);
    check(&cluster, &[("eastus-0", "voter")]);
}

/// After the loss of either data region, the other one and the witness form a quorum.
#[test]
fn two_regions_with_witness_survive_region_loss() {
    let cluster = Cluster::up(&["--regions", "eastus,eastus2", "--witness", "centralus"]);
    let expected = [("eastus-0", "voter"), ("eastus2-0", "voter"), ("centralus-0", "witness")];
    check(&cluster, &expected);
    let (mut chaos, _out) = inject(&cluster, &["kill", "centralus-0"]);
    let output = orrery(cluster.dir.path(), &["verify"]);
    assert!(text(&output.stdout).contains("centralus-0 is not connected"), "{output:?}");
    assert_eq!(output.status.code(), Some(1));
    kill(Pid::from_raw(chaos.id() as i32), Signal::SIGTERM).unwrap();
    assert!(chaos.wait().unwrap().success());

    let out = cluster.run(&["chaos", "lose-region", "eastus", "--for", "1s"]);
    assert!(out.contains("region lost: eastus, undone"), "{out}");
    // `up` restarts the killed processes and waits until writes succeed.
    cluster.run(&["up"]);
    check(&cluster, &expected);
}

#[test]
fn compose_requires_docker() {
    let dir = tempfile::TempDir::new().unwrap();
    let output =
        command(dir.path(), &["up", "--compose"]).env("PATH", "/nowhere").output().unwrap();
    let expected = "Error: up: --compose requires Docker: docker not found\n";
    assert_eq!((output.status.code(), text(&output.stderr).as_str()), (Some(1), expected));
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}
