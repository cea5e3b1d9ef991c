//! Forced recovery: two of three members are lost, the survivor recovers alone despite power
//! failures, and the other two then return.

use orrery_proto::{
    command::command::Operation,
    etcdserverpb::{PutRequest, RangeRequest},
    region::Recovery,
};
use orrery_requests::{Error, Freshness, RecoveryError};

use super::{
    clients::put,
    endpoint::{CallError, Reply, Request},
    history::History,
    machine::{Bug, Crash, ELECTION, MEMBERS, VOTERS},
    world::World,
};

/// Whether the survivor bumps its revision during recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RevisionBump {
    Applied,
    Skipped,
}

/// Upper bound on every wait.
const TIMEOUT_MS: u64 = 30_000;

struct Fixture {
    world: World,
    survivor: usize,
    lost: [usize; MEMBERS - 1],
}

impl Fixture {
    fn new(seed: u64) -> Fixture {
        let mut world = World::new(seed, VOTERS, Bug::None, History::default());
        world.start();
        let leader = world.wait_for_leader();
        let next = |by| (leader + by) % MEMBERS;
        Fixture { world, survivor: next(1), lost: [leader, next(2)] }
    }

    /// Retries a write until it is acknowledged. Returns the new revision.
    fn write(&mut self, member: usize, key: &str, value: &str) -> i64 {
        let put: PutRequest = put(key, value.to_owned(), 0);
        for _ in 0..10 {
            let (ctx, operation) = (self.world.ctx(), Operation::Put(put.clone()));
            let write = async move { ctx.write(member, operation).await };
            if let Ok(revision) = self.world.block_on(write) {
                return revision;
            }
        }
        panic!("m{} does not accept writes", member + 1);
    }

    fn read(&mut self, key: &str) -> String {
        let (ctx, survivor) = (self.world.ctx(), self.survivor);
        let range = RangeRequest { key: key.to_owned().into(), ..RangeRequest::default() };
        let request = Request::Range(range, Freshness::Linearizable);
        match self.world.block_on(async move { ctx.call(survivor, request).await }) {
            Ok(Reply::Range(resp, _)) => String::from_utf8(resp.kvs[0].value.to_vec()).unwrap(),
            other => panic!("{other:?}"),
        }
    }

    /// Advances time until a member exits, and asserts that the error contains `reason`.
    fn wait_for_exit(&mut self, reason: &str) {
        for _ in 0..TIMEOUT_MS {
            if let Err(err) = self.world.step() {
                assert!(err.contains(reason), "{err}");
                return;
            }
        }
        panic!("no member exited with {reason}");
    }

    /// Kills the majority after writes that the survivor missed. Returns the last acknowledged
    /// revision.
    fn lose_majority(&mut self) -> i64 {
        let (survivor, lost) = (self.survivor, self.lost);
        let links: Vec<_> =
            lost.iter().flat_map(|&other| [(survivor, other), (other, survivor)]).collect();
        self.world.block(&links, true);
        let acked = (0..5).map(|i| self.write(lost[0], "a", &i.to_string())).max();
        lost.iter().for_each(|&index| self.world.machine(index).crash(Crash::Kill));
        self.world.block(&links, false);
        self.world.advance(u64::try_from(ELECTION.as_millis()).unwrap() * 3);
        acked.unwrap()
    }

    /// Forces recovery on the survivor, with a power failure at log disk operation `fails_at`.
    /// Returns the number of resulting restarts.
    fn recover(&mut self, bump: RevisionBump, fails_at: u64) -> u64 {
        let survivor = self.survivor;
        self.world.spawn_call(survivor, Request::Recover);
        self.wait_for_exit("Recovering");
        let machine = self.world.machine(survivor);
        machine.crash(Crash::Kill);
        if bump == RevisionBump::Skipped {
            machine.recovery = machine.recovery.map(|r| Recovery { revision: 1, ..r });
        }
        machine.fail_at(fails_at);
        let crashes = machine.crash_count();
        self.world.start_member(survivor);
        for _ in 0..TIMEOUT_MS {
            self.world.step().unwrap();
            if self.world.leader() == Some(survivor) && self.world.machine(survivor).has_power() {
                let machine = self.world.machine(survivor);
                machine.clear_faults();
                return machine.crash_count() - crashes;
            }
        }
        panic!("survivor did not become leader");
    }
}

struct Outcome {
    /// The new cluster reused no revision that the old one acknowledged.
    is_monotonic: bool,
    /// Number of times the recovery was interrupted.
    interruptions: u64,
}

fn run(seed: u64, bump: RevisionBump) -> Outcome {
    let mut fixture = Fixture::new(seed);
    let (survivor, lost) = (fixture.survivor, fixture.lost);
    fixture.write(lost[0], "b", "before");
    fixture.world.advance(1000);
    let ctx = fixture.world.ctx();
    let early = async move { ctx.call(survivor, Request::Recover).await };
    match fixture.world.block_on(early) {
        Err(CallError::Error(Error::NotRecovered(RecoveryError::HasLeader(_)))) => (),
        other => panic!("seed {seed}: {other:?}"),
    }
    let acked = fixture.lose_majority();
    let interruptions = fixture.recover(bump, seed);
    let first = fixture.write(survivor, "a", "after");
    assert_eq!((fixture.read("a"), fixture.read("b")), ("after".to_owned(), "before".to_owned()));

    // The old members may elect a leader before the survivor rejects them, but must not affect it.
    lost.iter().for_each(|&index| fixture.world.start_member(index));
    for _ in lost {
        fixture.wait_for_exit("Excluded");
        let exited = lost.into_iter().find(|&i| fixture.world.machine(i).exit_reason().is_some());
        fixture.world.machine(exited.unwrap()).crash(Crash::Kill);
    }
    assert_eq!(fixture.read("a"), "after");
    assert_eq!(fixture.write(survivor, "a", "later"), first + 1);
    Outcome { is_monotonic: first > acked, interruptions }
}

#[test]
fn forced_recovery_survives_power_loss_and_excludes_old_members() {
    let mut interruptions = 0;
    for seed in 1..=24 {
        let outcome = run(seed, RevisionBump::Applied);
        assert!(outcome.is_monotonic, "seed {seed}: revision reused");
        interruptions += outcome.interruptions;
    }
    assert!(interruptions >= 3, "only {interruptions} interruptions");
}

#[test]
fn detects_missing_revision_bump() {
    assert!((1..=3).any(|seed| !run(seed, RevisionBump::Skipped).is_monotonic));
}
