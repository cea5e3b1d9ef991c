//! `orrery status` names each fault of `orrery chaos` on its first screen.

use std::time::Instant;

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::{Cluster, measure::inject, orrery, text};
use orrery_testkit::{
    machine::announce,
    wait::{expect, until_blocking},
};

/// Each fault, and the words that name it.
const FAULTS: [(&str, &str); 8] = [
    ("kill centralus-0", "centralus-0 (all of zone centralus/1): not running"),
    ("pause centralus-1", "centralus-1 (all of zone centralus/2): no response (paused"),
    ("lose-zone eastus2/1", "eastus2-0 (all of zone eastus2/1): not running"),
    ("lose-region centralus", "(all of region centralus): not running"),
    ("isolate centralus", "(all of region centralus): cut off"),
    ("isolate-member eastus2-1", "eastus2-1 (all of zone eastus2/2): cut off"),
    ("slow centralus", "(all of region centralus): slow"),
    ("cut eastus2 centralus", "The link between region centralus and region eastus2 is cut"),
];

/// Runs `orrery status` until it has this exit status and text. On an idle machine the first run
/// does, so the number of runs is reported.
fn wait_for(cluster: &Cluster, codes: &[i32], expected: &str) -> String {
    let start = Instant::now();
    let mut runs = 0;
    until_blocking(expected, || {
        runs += 1;
        let output = orrery(cluster.dir.path(), &["status"]);
        let screen = text(&output.stdout);
        assert!(screen.lines().count() <= 24, "{screen}");
        let has_text = screen.split_whitespace().collect::<Vec<_>>().join(" ").contains(expected);
        expect(has_text && codes.contains(&output.status.code().unwrap()), screen)
    });
    format!("run {runs}, after {:.1?}", start.elapsed())
}

#[test]
#[ignore = "long"]
fn names_each_fault() {
    let cluster =
        Cluster::up(&["--regions", "eastus,eastus2,centralus", "--members-per-region", "2"]);
    for (fault, expected) in FAULTS {
        wait_for(&cluster, &[0], "2 more members may fail");
        let (mut tool, _output) = inject(&cluster, &fault.split(' ').collect::<Vec<_>>());
        let result = wait_for(&cluster, &[1, 2], expected);
        announce(&format!("chaos {fault}: named by {result}"));
        kill(Pid::from_raw(tool.id().cast_signed()), Signal::SIGTERM).unwrap();
        tool.wait().unwrap();
    }
}

/// Has its own cluster, because several leader changes are reported as one finding.
#[test]
#[ignore = "long"]
fn names_new_write_region() {
    let cluster =
        Cluster::up(&["--regions", "eastus,eastus2,centralus", "--members-per-region", "1"]);
    cluster.run(&["chaos", "switch", "eastus2", "--for", "1ms"]);
    let result = wait_for(&cluster, &[0, 1], "in region eastus2 ");
    announce(&format!("chaos switch: named by {result}"));
}
