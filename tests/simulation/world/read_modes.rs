//! The read modes under all faults, with clocks at the limits of what each assumes. Some runs have
//! a witness, replace a member, change the mode, or have a clock fault that must be detected.

use std::time::Duration;

use orrery_proto::{Format, etcdserverpb::RangeRequest, read_mode::ReadMode};
use orrery_requests::Freshness;
use rand::{RngExt, seq::IndexedRandom};
use tokio::time::sleep;

use super::{Action, FAULTS_FROM_MS, FAULTS_UNTIL_MS, Failure, Report, World, run_with};
use crate::{
    cluster::check_invariants,
    endpoint::Request,
    machine::{Bug, MEMBERS, VOTERS, WITH_WITNESS},
    nemesis::{Fault, links_of},
};

/// Sample for regular test runs.
const SEEDS: u64 = 6;

/// Interval between the additional reads at each member.
const READ_INTERVAL: Duration = Duration::from_millis(12);

fn run(seed: u64, prepare: fn(&mut World)) -> Result<Report, Failure> {
    let roles = if seed.is_multiple_of(5) { WITH_WITNESS } else { VOTERS };
    run_with(seed, (roles, Bug::None), prepare)
}

fn run_lease(seed: u64) -> Result<Report, Failure> {
    run(seed, |world| {
        for machine in &world.machines {
            let mut clock = machine.clock.state();
            clock.drift = *[-100, 100].choose(&mut world.rng).unwrap();
            clock.offset = world.rng.random_range(-60_000_000..60_000_000);
        }
        world.plan_read_mode(ReadMode::LeaderLease);
    })
}

fn run_commit_wait(seed: u64) -> Result<Report, Failure> {
    run(seed, |world| {
        for machine in &world.machines {
            let bound = *[1000, 5000, 25_000].choose(&mut world.rng).unwrap();
            let mut clock = machine.clock.state();
            clock.offset = *[-bound, bound].choose(&mut world.rng).unwrap();
            clock.bound = Some(bound);
        }
        world.plan_read_mode(ReadMode::CommitWait);
    })
}

impl World {
    /// Makes the members that start from now on support the read modes.
    pub(crate) fn support_read_modes(&mut self) {
        self.versions = &[Format::READ_MODES];
    }

    /// Sets the mode after `delay_ms`, retrying until that succeeds.
    pub(crate) fn set_read_mode(&self, mode: ReadMode, delay_ms: u64) {
        let ctx = self.ctx();
        self.spawn(async move {
            sleep(Duration::from_millis(delay_ms)).await;
            for member in (0..MEMBERS).cycle().take_while(|_| !ctx.is_stopping()) {
                if ctx.call(member, Request::SetReadMode(mode)).await.is_ok() {
                    return ctx.history.trace(|| format!("the read mode is {mode:?}"));
                }
                sleep(Duration::from_millis(20)).await;
            }
        });
    }

    fn plan_read_mode(&mut self, mode: ReadMode) {
        self.support_read_modes();
        self.set_read_mode(mode, 0);
        // The mode needs about a second to take effect.
        let from = FAULTS_FROM_MS + 700;
        self.actions.clear();
        // Random faults rarely find a leader that has a lease and two healthy successors.
        let first = [Action::IsolateLeader, Action::IsolateLeader, Action::InjectClockFault];
        if let Some(action) = first.into_iter().nth(self.rng.random_range(0..4)) {
            self.schedule(from, action);
        }
        let delay = self.rng.random_range(0..800);
        self.schedule(from + delay, Action::InjectFault);
        let [change, fault, wipe] = [0.3, 0.3, 0.1].map(|probability| {
            let at = self.rng.random_range(from..FAULTS_UNTIL_MS - 2000);
            self.rng.random_bool(probability).then_some(at)
        });
        if let Some(at) = change {
            let other = *ReadMode::ALL.choose(&mut self.rng).unwrap();
            let lasting = self.rng.random_range(1..1500);
            self.set_read_mode(other, at);
            self.set_read_mode(mode, at + lasting);
        }
        if let Some(at) = fault {
            self.schedule(at, Action::InjectClockFault);
        }
        if let Some(at) = wipe.filter(|_| self.ctx.roles == VOTERS) {
            self.machines.iter_mut().for_each(|machine| machine.joining.enabled = true);
            let index = self.rng.random_range(0..MEMBERS);
            self.schedule(at, Action::Wipe(index));
        }
        (0..MEMBERS).for_each(|member| self.read_continuously(member));
    }

    /// Gives up on a read quickly, so that a member that resumes has reads that began meanwhile.
    fn read_continuously(&self, member: usize) {
        let ctx = self.ctx();
        self.spawn(async move {
            while ctx.history.ms() < FAULTS_UNTIL_MS {
                let key = RangeRequest { key: "a".into(), ..RangeRequest::default() };
                let read = ctx.read(member, key, Freshness::Linearizable);
                let _ = tokio::time::timeout(READ_INTERVAL * 10, read).await;
                sleep(READ_INTERVAL).await;
            }
        });
    }

    pub(super) fn isolate_leader(&mut self) {
        let Some(leader) = self.leader() else { return };
        self.trace(format!("m{} is isolated", leader + 1));
        self.inject(Fault::Partition { links: links_of(leader), for_ms: 500 });
    }

    pub(super) fn inject_clock_fault(&mut self) {
        let any = self.rng.random_range(0..MEMBERS);
        let member = self.leader().filter(|_| self.rng.random_bool(0.5)).unwrap_or(any);
        let clock = self.machines[member].clock.clone();
        let mut clock = clock.state();
        match self.rng.random_range(0..4) {
            0 | 1 => {
                let for_ms = self.rng.random_range(100..1500);
                self.trace(format!("m{} is suspended for {for_ms} ms", member + 1));
                clock.suspend_for = for_ms;
                self.inject(Fault::Pause { member, for_ms });
                // Clients reach it before its peers do.
                self.inject(Fault::Partition { links: links_of(member), for_ms: for_ms + 100 });
            }
            2 => {
                let step = self.rng.random_range(-300_000..300_000);
                self.trace(format!("the clock of m{} steps by {step} us", member + 1));
                // As in Linux, a step makes the clock unsynchronized.
                (clock.offset, clock.bound) = (clock.offset + step, None);
            }
            _ => {
                self.trace(format!("the clock of m{} is unsynchronized", member + 1));
                clock.bound = None;
            }
        }
    }
}

#[track_caller]
fn check(run: fn(u64) -> Result<Report, Failure>) {
    let total = check_invariants(run, SEEDS);
    assert!(total.is_none_or(|total| total.local_reads * 50 > total.reads), "few reads were local");
}

#[test]
fn invariants_hold_with_leader_lease() {
    check(run_lease);
}

#[test]
fn invariants_hold_with_commit_wait() {
    check(run_commit_wait);
}

#[track_caller]
fn assert_stale_read(failpoint: &str, run: fn(u64) -> Result<Report, Failure>) {
    fail::cfg(failpoint, "return").unwrap();
    let found = (1..=100).find_map(|seed| Some((seed, run(seed).err()?.message)));
    let (seed, message) = found.expect("not detected in 100 seeds");
    eprintln!("detected by seed {seed}: {message:.300}");
    assert!(message.contains("stale") || message.starts_with("too old"), "{message}");
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn detects_skipped_lease_wait() {
    assert_stale_read("lease-wait-skipped", run_lease);
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn detects_skipped_commit_wait() {
    assert_stale_read("commit-wait-skipped", run_commit_wait);
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn detects_ignored_clock_jump() {
    assert_stale_read("clock-jump-ignored", run_lease);
}
