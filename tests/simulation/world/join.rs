//! Rejoin under faults: a member loses its disk, rejoins and replaces itself. In some runs it first
//! uses another member's name. Consistency checks run throughout and must find no corruption.

use std::time::Duration;

use rand::RngExt;

use super::{
    super::machine::{Bug, Crash, MEMBERS, VOTERS, host},
    Action, FAULTS_FROM_MS, FAULTS_UNTIL_MS, Failure, Report, World, run_with,
};

/// Fault-free time allowed for the rejoin. Each step may wait on a connection left half-open by a
/// partition.
const TIMEOUT_MS: u64 = 60_000;

pub(crate) fn run(seed: u64) -> Result<Report, Failure> {
    run_with(seed, (VOTERS, Bug::None), |world| {
        for machine in &mut world.machines {
            machine.joining.enabled = true;
            machine.settings.digest_interval = Duration::from_millis(300);
        }
        let index = world.rng.random_range(0..MEMBERS);
        let at = world.rng.random_range(FAULTS_FROM_MS..FAULTS_UNTIL_MS - 2000);
        world.schedule(at, Action::Wipe(index));
    })
}

impl World {
    pub(super) fn wipe(&mut self, index: usize) {
        self.trace(format!("m{} loses its disk", index + 1));
        self.machines[index].wipe();
        if self.rng.random_bool(0.3) {
            let other = (index + self.rng.random_range(1..MEMBERS)) % MEMBERS;
            self.machines[index].joining.wrong_name = Some(host(other));
            self.schedule(1500, Action::Rename(index));
        }
        let down_ms = self.rng.random_range(1..500);
        self.schedule(down_ms, Action::Start(index));
    }

    pub(super) fn rename(&mut self, index: usize) {
        self.machines[index].joining.wrong_name = None;
        self.crash(index, Crash::Kill, 50);
    }

    /// Advances time until every wiped machine is a voter again.
    pub(super) fn wait_for_rejoin(&mut self) -> Result<(), String> {
        for _ in 0..TIMEOUT_MS {
            if self.machines.iter().all(|machine| !machine.is_wiped() || machine.is_voter()) {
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
fn detects_removal_that_breaks_quorum() {
    fail::cfg("join-unguarded", "return").unwrap();
    let failure = (1..=40).find_map(|seed| run(seed).err()).expect("bug not detected");
    eprintln!("detected: {}", failure.message);
}
