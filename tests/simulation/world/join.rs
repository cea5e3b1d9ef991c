//! Rejoin under faults: a member loses its disk, rejoins and replaces itself. In some runs it first
//! uses another member's name. Consistency checks run throughout and must find no corruption.

use std::time::Duration;

use rand::Rng;

use super::{
    super::machine::{Broken, Death, MEMBERS, VOTERS, host},
    Action, FAULTS_FROM_MS, FAULTS_UNTIL_MS, Finding, Report, World, run_prepared,
};

/// Fault-free time allowed for the rejoin. Each step may wait on a connection left half-open by a
/// partition.
const PATIENCE: u64 = 60_000;

pub(crate) fn run(seed: u64) -> Result<Report, Finding> {
    run_prepared(seed, (VOTERS, Broken::Not), |world| {
        for machine in &mut world.machines {
            machine.joining.is_on = true;
            machine.settings.digest_interval = Duration::from_millis(300);
        }
        let (index, at) =
            (world.random.random_range(0..MEMBERS), FAULTS_FROM_MS..FAULTS_UNTIL_MS - 2000);
        let at = world.random.random_range(at);
        world.plan(at, Action::Wipe(index));
    })
}

impl World {
    pub(super) fn wipe(&mut self, index: usize) {
        self.note(format!("m{} loses its disk", index + 1));
        self.machines[index].wipe();
        if self.random.random_bool(0.3) {
            let other = (index + self.random.random_range(1..MEMBERS)) % MEMBERS;
            self.machines[index].joining.wrong_name = Some(host(other));
            self.plan(1500, Action::Rename(index));
        }
        let down_ms = self.random.random_range(1..500);
        self.plan(down_ms, Action::Start(index));
    }

    pub(super) fn rename(&mut self, index: usize) {
        self.machines[index].joining.wrong_name = None;
        self.die(index, Death::Kill, 50);
    }

    /// Advances time until every wiped machine is a voter again.
    pub(super) fn until_joined(&mut self) -> Result<(), String> {
        for _ in 0..PATIENCE {
            if self.machines.iter().all(|machine| !machine.is_wiped() || machine.votes()) {
                return Ok(());
            }
            self.step()?;
        }
        Err("wiped member did not rejoin".to_owned())
    }
}

/// Failpoints are process-wide, so run this test alone.
#[test]
#[ignore = "sets a process-wide failpoint"]
fn a_leader_that_removes_whom_the_quorum_needs_is_found() {
    fail::cfg("join-unguarded", "return").unwrap();
    let finding = (1..=40).find_map(|seed| run(seed).err()).expect("bug not detected");
    eprintln!("detected: {}", finding.what);
}
