//! Tests `orrery up` after a forced recovery.

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::{Cluster, REGIONS, is_running, orrery, wait_exit};
use orrery_testkit::wait::{expect, until_blocking};

/// Two of three regions are lost, and the third is force-recovered.
#[test]
fn evicted_members_rejoin() {
    let cluster = Cluster::up(&["--regions", &REGIONS.join(",")]);
    let before = cluster.processes();
    let lost = ["eastus-0", "eastus2-0"];
    for name in lost {
        kill(Pid::from_raw(before[name]), Signal::SIGKILL).unwrap();
    }
    lost.iter().for_each(|name| wait_exit(before[*name]));
    // Rejected until the survivor detects the loss of the leader.
    until_blocking("the recovery", || {
        let output = orrery(cluster.dir.path(), &["recover", "--accept-data-loss"]);
        expect(output.status.success(), format!("{output:?}"))
    });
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
