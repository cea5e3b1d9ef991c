//! Tests `orrery up` after a forced recovery.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::{Cluster, REGIONS, is_running, orrery};

/// Allows for an election on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Two of three regions are lost, and the third is force-recovered.
#[test]
fn evicted_members_rejoin() {
    let cluster = Cluster::up(&["--regions", &REGIONS.join(",")]);
    let before = cluster.processes();
    let lost = ["eastus-0", "eastus2-0"];
    for name in lost {
        kill(Pid::from_raw(before[name]), Signal::SIGKILL).unwrap();
    }
    while lost.iter().any(|name| is_running(before[*name])) {
        sleep(Duration::from_millis(5));
    }
    // Rejected until the survivor detects the loss of the leader.
    let start = Instant::now();
    let recover = ["region", "force-recover", "--accept-data-loss"];
    while !orrery(cluster.dir.path(), &recover).status.success() {
        assert!(start.elapsed() < TIMEOUT, "{:?}", orrery(cluster.dir.path(), &recover));
        sleep(Duration::from_millis(100));
    }
    // Eviction must be detected from disk, with no member running.
    cluster.run(&["down", "--keep-data"]);
    cluster.run(&["up"]);
    let summary = cluster.run(&["verify"]);
    assert!(summary.contains("All checks passed."), "{summary}");
    let pids = cluster.processes();
    for name in lost {
        assert!(is_running(pids[name]), "{name}");
        assert!(cluster.path("data").join(format!("{name}.lost1")).exists(), "{name}");
    }
}
