//! Tests `orrery up` after a forced recovery.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::{Cluster, REGIONS, orrery, runs};

/// Allows for an election on a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);

/// Two of three regions are lost, and the third is force-recovered.
#[test]
fn those_who_were_given_up_join_anew() {
    let cluster = Cluster::up(&["--regions", &REGIONS.join(",")]);
    let before = cluster.processes();
    let lost = ["eastus-0", "eastus2-0"];
    for name in lost {
        kill(Pid::from_raw(before[name]), Signal::SIGKILL).unwrap();
    }
    while lost.iter().any(|name| runs(before[*name])) {
        sleep(Duration::from_millis(5));
    }
    // Rejected until the survivor detects the loss of the leader.
    let begun = Instant::now();
    let recover = ["region", "force-recover", "--accept-data-loss"];
    while !orrery(cluster.dir.path(), &recover).status.success() {
        assert!(begun.elapsed() < PATIENCE, "{:?}", orrery(cluster.dir.path(), &recover));
        sleep(Duration::from_millis(100));
    }
    // Eviction must be detected from disk, with no member running.
    cluster.runs(&["down", "--keep-data"]);
    cluster.runs(&["up"]);
    let verified = cluster.runs(&["verify"]);
    assert!(verified.contains("All checks passed."), "{verified}");
    let now = cluster.processes();
    for name in lost {
        assert!(runs(now[name]), "{name}");
        assert!(cluster.path("data").join(format!("{name}.lost1")).exists(), "{name}");
    }
}
