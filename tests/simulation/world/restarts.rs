//! What a member serves after a crash: never less than before, whether or not it has a quorum, and
//! whichever of its files are lost.

use orrery_proto::etcdserverpb::RangeRequest;
use orrery_requests::Freshness;
use rand::{RngExt, seq::IndexedRandom};

use super::World;
use crate::{
    clients::put,
    cluster::{env_u64, run_all},
    endpoint::{Reply, Request},
    history::History,
    machine::{Bug, Crash, Disks, MEMBERS, VOTERS},
    panics,
};

const SEEDS: u64 = 12;

/// Crashes of the whole cluster per seed. Files are lost in the last one.
const ROUNDS: usize = 3;

/// Time for a start, or for an election and the catch-up after it.
const SETTLE_MS: u64 = 10_000;

/// The newest state that one member has shown.
#[derive(Clone, Copy, Debug, Default)]
struct Exposed {
    revision: i64,
    auth_revision: u64,
}

impl World {
    /// Fails if a member serves clients at a lower index than before. Every simulation checks this.
    pub(super) fn observe_served(&mut self, index: usize) -> Result<(), String> {
        let machine = &self.machines[index];
        let Some(applied) = machine.served_index() else { return Ok(()) };
        match self.served.insert(machine.id(), applied) {
            Some(before) if before > applied => {
                Err(format!("older state: m{} serves index {applied} after {before}", index + 1))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Advances time until `is_done`.
    fn step_until(&mut self, mut is_done: impl FnMut(&World) -> bool) -> Result<(), String> {
        for _ in 0..SETTLE_MS {
            if is_done(self) {
                return Ok(());
            }
            self.step()?;
        }
        Err("timed out".to_owned())
    }

    /// Returns the reply, or `None` if the call fails.
    fn ask(&mut self, member: usize, request: Request) -> Result<Option<Reply>, String> {
        let endpoint = self.machines[member].endpoint.clone();
        let call = self.clients.spawn(async move { endpoint.call(request).await });
        self.step_until(|_| call.is_finished())?;
        Ok(self.clients.block_on(call).unwrap().ok())
    }

    /// Reads a member's keys as a client does, and its roles as diagnosis does, which needs no
    /// quorum. Fails if either is older than `exposed`.
    fn read_back(&mut self, member: usize, exposed: &mut Exposed) -> Result<(), String> {
        let mut now = *exposed;
        let range = RangeRequest { key: "a".into(), ..RangeRequest::default() };
        if let Some(Reply::Range(_, revision)) =
            self.ask(member, Request::Range(range, Freshness::Any))?
        {
            now.revision = revision;
        }
        if let Some(Reply::Summary(summary)) = self.ask(member, Request::Summary(i64::MAX))? {
            now.auth_revision = summary.auth_revision;
        }
        let before = std::mem::replace(exposed, now);
        if now.revision < before.revision {
            return Err(format!("older state: m{} has {now:?} after {before:?}", member + 1));
        }
        if now.auth_revision < before.auth_revision {
            return Err(format!("older roles: m{} has {now:?} after {before:?}", member + 1));
        }
        Ok(())
    }

    /// Changes keys and roles through a cluster that has a quorum, and reads `member` meanwhile.
    fn change_and_read(&mut self, member: usize, exposed: &mut Exposed) -> Result<(), String> {
        let changes = self.rng.random_range(1..30);
        // A member also applies entries that only the other two have on their disks.
        let hangs_from = self.rng.random_bool(0.5).then(|| self.rng.random_range(0..changes));
        for change in 0..changes {
            if hangs_from == Some(change) {
                self.machines[member].disk_delays.set(Disks::Log, SETTLE_MS, self.now + SETTLE_MS);
            }
            let request = if self.rng.random_bool(0.3) {
                Request::AddRole(self.now.to_string())
            } else {
                Request::Put(put("a", "x".repeat(self.rng.random_range(0..3000)), 0))
            };
            self.ask((member + 1) % MEMBERS, request)?;
            let until = self.now + self.rng.random_range(0..60);
            self.step_until(|world| world.now >= until)?;
            self.read_back(member, exposed)?;
        }
        Ok(())
    }

    fn crash_all(&mut self) {
        for machine in &mut self.machines {
            machine.crash(*[Crash::Kill, Crash::PowerLoss].choose(&mut self.rng).unwrap());
            machine.disk_delays.set(Disks::Both, 0, 0);
        }
    }

    /// Starts the members that are down, and waits until all serve.
    fn start_and_settle(&mut self) -> Result<(), String> {
        self.start();
        self.step_until(|world| world.machines.iter().all(|it| it.served_index().is_some()))
    }

    /// Starts a member that has lost files. It must refuse, unless its log can rebuild the store.
    fn start_without_files(&mut self, member: usize, exposed: &mut Exposed) -> Result<(), String> {
        let has_log = self.rng.random_bool(0.3);
        if has_log {
            self.machines[member].lose_store();
        } else {
            self.machines[member].lose_segments(*[1, 2, usize::MAX].choose(&mut self.rng).unwrap());
        }
        self.start_member(member);
        match self.step_until(|world| world.machines[member].applied().is_some()) {
            Err(error) if error.contains("failed to start") => Ok(()),
            Ok(()) if has_log => {
                self.read_back(member, exposed)?;
                self.start_and_settle()?;
                self.read_back(member, exposed)
            }
            Ok(()) => Err(format!("lost files: m{} runs without its newest entries", member + 1)),
            Err(error) => Err(error),
        }
    }
}

/// Crashes all members, and starts one of them alone.
fn run(seed: u64) -> Result<(), String> {
    panics::install_hook();
    let mut world = World::new(seed, VOTERS, Bug::None, History::default());
    world.network.set_fail_rate(0.0);
    let mut exposed = [Exposed::default(); MEMBERS];
    for round in 1..=ROUNDS {
        world.start_and_settle()?;
        let member = world.rng.random_range(0..MEMBERS);
        let exposed = &mut exposed[member];
        world.change_and_read(member, exposed)?;
        world.crash_all();
        if round == ROUNDS {
            return world.start_without_files(member, exposed);
        }
        world.start_member(member);
        world.step_until(|world| world.machines[member].applied().is_some())?;
        world.read_back(member, exposed)?;
    }
    Ok(())
}

#[test]
fn state_never_regresses_with_three_members() {
    let (from, count) = match env_u64("ORRERY_SIM_SEED") {
        Some(seed) => (seed, 1),
        None => (1, env_u64("ORRERY_SIM_SEEDS").unwrap_or(SEEDS)),
    };
    let (passed, failures) = run_all(run, from, count);
    assert_eq!(failures, [], "{} seeds passed", passed.len());
}

/// Asserts that a seed fails with `prefix` once `failpoint` has removed a safeguard.
#[track_caller]
fn assert_detected(failpoint: &str, prefix: &str) {
    fail::cfg(failpoint, "return").unwrap();
    let mut errors = (1..=SEEDS).filter_map(|seed| run(seed).err());
    eprintln!("{}", errors.find(|error| error.starts_with(prefix)).expect("not detected"));
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn detects_service_before_catch_up() {
    assert_detected("serves-before-catch-up", "older state:");
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn detects_access_change_lost_in_crash() {
    assert_detected("access-change-not-synced", "older roles:");
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn detects_start_without_newest_segments() {
    assert_detected("lost-segments-ignored", "lost files:");
}
