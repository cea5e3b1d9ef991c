//! Tests of `orrery up` with read regions and a witness.

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::Value;

use super::{Cluster, command, measure::broken, orrery, text};

/// Returns each member's name and role, as the cluster reports them.
fn roles(cluster: &Cluster) -> Vec<(String, String)> {
    let list = cluster.runs(&["region", "list", "-w", "json"]);
    let list: Value = serde_json::from_str(&list).unwrap();
    let locations = list["locations"].as_array().unwrap().iter();
    let members = locations.flat_map(|location| location["members"].as_array().unwrap());
    let word = |value: &Value| value.as_str().unwrap().to_owned();
    members.map(|member| (word(&member["name"]), word(&member["role"]))).collect()
}

#[track_caller]
fn check(cluster: &Cluster, expected: &[(&str, &str)]) {
    let owned = |(name, role): &(&str, &str)| ((*name).to_owned(), (*role).to_owned());
    assert_eq!(roles(cluster), expected.iter().map(owned).collect::<Vec<_>>());
    let report = cluster.runs(&["verify"]);
    assert!(report.contains("All checks passed."), "{report}");
}

#[test]
fn a_region_that_reads_comes_and_goes() {
    let one = ["--regions", "eastus", "--members-per-region", "1", "--read-regions", "eastus2"];
    let cluster = Cluster::up(&one);
    check(&cluster, &[("eastus-0", "voter"), ("eastus2-0", "read")]);
    cluster.runs(&["up", "--read-regions="]);
    check(&cluster, &[("eastus-0", "voter")]);
}

/// After the loss of either data region, the other one and the witness form a quorum.
#[test]
fn two_regions_and_a_witness_outlive_the_loss_of_one() {
    let cluster = Cluster::up(&["--regions", "eastus,eastus2", "--witness", "centralus"]);
    let expected = [("eastus-0", "voter"), ("eastus2-0", "voter"), ("centralus-0", "witness")];
    check(&cluster, &expected);
    let (mut killing, _said) = broken(&cluster, &["kill", "centralus-0"]);
    let verified = orrery(cluster.dir.path(), &["verify"]);
    assert!(text(&verified.stdout).contains("centralus-0 is not connected"), "{verified:?}");
    assert_eq!(verified.status.code(), Some(1));
    kill(Pid::from_raw(killing.id() as i32), Signal::SIGTERM).unwrap();
    assert!(killing.wait().unwrap().success());

    let lost = cluster.runs(&["chaos", "lose-region", "eastus", "--for", "1s"]);
    assert!(lost.contains("region lost: eastus, undone"), "{lost}");
    // `up` restarts the killed processes and waits until writes succeed.
    cluster.runs(&["up"]);
    check(&cluster, &expected);
}

#[test]
fn containers_need_an_engine() {
    let dir = tempfile::TempDir::new().unwrap();
    let output =
        command(dir.path(), &["up", "--compose"]).env("PATH", "/nowhere").output().unwrap();
    let said = "Error: up: --compose requires Docker: there is no docker\n";
    assert_eq!((output.status.code(), text(&output.stderr).as_str()), (Some(1), said));
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}
