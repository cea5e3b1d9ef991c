//! Tests of the disk, link and packet faults of `orrery chaos`.

use std::{
    process::Child,
    time::{Duration, Instant},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use orrery_fs::stall::StallControl;

use super::{Cluster, measure::inject, orrery, text};

#[track_caller]
fn assert_rejected(cluster: &Cluster, fault: &str, expected: &str) {
    let arguments: Vec<&str> = ["chaos", "--for=1ms"].into_iter().chain(fault.split(' ')).collect();
    let output = orrery(cluster.dir.path(), &arguments);
    assert!(!output.status.success() && text(&output.stderr).contains(expected), "{output:?}");
}

fn end(mut tool: Child) {
    kill(Pid::from_raw(tool.id().cast_signed()), Signal::SIGTERM).unwrap();
    assert!(tool.wait().unwrap().success());
}

/// With a single member, every write waits for its disk. `up` ends with a test write.
#[test]
fn hung_disk_blocks_writes_until_undone() {
    let cluster = Cluster::up(&["--regions", "eastus", "--members-per-region", "1"]);
    let (tool, _out) = inject(&cluster, &["hang-disk", "leader", "--without-majority"]);
    let (start, blocked) = (Instant::now(), Duration::from_secs(2));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            std::thread::sleep(blocked);
            end(tool);
        });
        cluster.run(&["up"]);
        assert!(start.elapsed() >= blocked);
    });
}

#[test]
fn hung_disk_counts_against_the_quorum_and_ends_with_a_killed_injector() {
    let cluster = Cluster::up(&["--regions", "eastus,eastus2,centralus"]);
    let (mut tool, _out) = inject(&cluster, &["hang-disk", "centralus-0"]);
    assert_rejected(&cluster, "kill eastus2-0", "1 of 3 voters would be left");
    assert_rejected(&cluster, "slow-disk centralus-0", "already has a disk fault");
    let control = StallControl::new(&cluster.path("data/centralus-0"));
    assert!(control.active().is_some());
    let injector = cluster.processes()[&format!("chaos-{}", tool.id())];
    kill(Pid::from_raw(injector), Signal::SIGKILL).unwrap();
    assert!(!tool.wait().unwrap().success());
    assert_eq!(control.active(), None);
}

#[test]
fn drill_injects_each_kind_and_rejects_bad_input() {
    let cluster = Cluster::up(&["--regions", "eastus,eastus2,centralus"]);
    let kinds = "--kinds=hang-disk,slow-disk,cut-link,lose-packets";
    let out = cluster.run(&["chaos", "drill", kinds, "--faults=4", "--settle=1ms", "--for=300ms"]);
    for label in ["disk hung", "disk slowed", "link cut", "packets lost"] {
        let is_undone = |line: &str| line.starts_with(label) && line.ends_with(", undone");
        assert!(out.lines().any(is_undone), "{label}: {out}");
    }
    for (fault, expected) in [
        ("hang-disk eastus", "no member \"eastus\""),
        ("slow-disk leader --by=0s", "--by must be greater than 0"),
        ("cut-link eastus-0 eastus-0", "cannot cut eastus-0 from itself"),
        ("lose-packets leader --percent=0", "--percent"),
        ("lose-packets leader --percent=100", "--percent"),
    ] {
        assert_rejected(&cluster, fault, expected);
    }
    // As if an earlier release had started the member.
    std::fs::remove_file(cluster.path("data/eastus-0/disk-fault")).unwrap();
    assert_rejected(&cluster, "hang-disk eastus-0", "was started without support for disk faults");
    cluster.run(&["up"]);
    cluster.assert_healthy();
}
