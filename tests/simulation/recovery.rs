//! Forced recovery: two of three members are lost, the survivor recovers alone despite power
//! failures, and the other two then return.

use base::proto::{
    command::command::Operation,
    etcdserverpb::{PutRequest, RangeRequest},
    region::Recovery,
};
use server::node::{Error, Freshness, NotRecovered};

use super::{
    clients::put,
    endpoint::{Reply, Request, Trouble},
    history::History,
    machine::{Broken, Death, ELECTION, MEMBERS, VOTERS},
    world::World,
};

/// Whether the survivor bumps its revision during recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Jump {
    Made,
    Forgotten,
}

/// Upper bound on every wait.
const PATIENCE: u64 = 30_000;

struct Scene {
    world: World,
    survivor: usize,
    lost: [usize; MEMBERS - 1],
}

impl Scene {
    fn new(seed: u64) -> Scene {
        let mut world = World::new(seed, VOTERS, Broken::Not, History::default());
        world.start();
        let leader = world.until_led();
        let next = |by| (leader + by) % MEMBERS;
        Scene { world, survivor: next(1), lost: [leader, next(2)] }
    }

    /// Retries a write until it is acknowledged. Returns the new revision.
    fn write(&mut self, member: usize, key: &str, value: &str) -> i64 {
        let put: PutRequest = put(key, value.to_owned(), 0);
        for _ in 0..10 {
            let (shared, operation) = (self.world.shared(), Operation::Put(put.clone()));
            let written = async move { shared.write(member, operation).await };
            if let Ok(revision) = self.world.carry_out(written) {
                return revision;
            }
        }
        panic!("m{} does not accept writes", member + 1);
    }

    fn read(&mut self, key: &str) -> String {
        let (shared, survivor) = (self.world.shared(), self.survivor);
        let range = RangeRequest { key: key.to_owned().into(), ..RangeRequest::default() };
        let request = Request::Range(range, Freshness::Linearizable);
        match self.world.carry_out(async move { shared.call(survivor, request).await }) {
            Ok(Reply::Range(found, _)) => String::from_utf8(found.kvs[0].value.to_vec()).unwrap(),
            other => panic!("{other:?}"),
        }
    }

    /// Advances time until a member exits, and asserts that the error contains `reason`.
    fn until_ended(&mut self, words: &str) {
        for _ in 0..PATIENCE {
            if let Err(what) = self.world.step() {
                assert!(what.contains(words), "{what}");
                return;
            }
        }
        panic!("no member exited with {words}");
    }

    /// Kills the majority after writes that the survivor missed. Returns the last acknowledged
    /// revision.
    fn lose_majority(&mut self) -> i64 {
        let (survivor, lost) = (self.survivor, self.lost);
        let ways: Vec<_> =
            lost.iter().flat_map(|&other| [(survivor, other), (other, survivor)]).collect();
        self.world.block(&ways, true);
        let told = (0..5).map(|number| self.write(lost[0], "a", &number.to_string())).max();
        lost.iter().for_each(|&index| self.world.machine(index).die(Death::Kill));
        self.world.block(&ways, false);
        self.world.pass(u64::try_from(ELECTION.as_millis()).unwrap() * 3);
        told.unwrap()
    }

    /// Forces recovery on the survivor, with a power failure at log disk operation `fails_at`.
    /// Returns the number of resulting restarts.
    fn recover(&mut self, jump: Jump, fails_at: u64) -> u64 {
        let survivor = self.survivor;
        self.world.ask(survivor, Request::Recover);
        self.until_ended("Recovering");
        let machine = self.world.machine(survivor);
        machine.die(Death::Kill);
        if jump == Jump::Forgotten {
            machine.recovery = machine.recovery.map(|it| Recovery { revision: 1, ..it });
        }
        machine.fail_at(fails_at);
        let life = machine.life();
        self.world.start_one(survivor);
        for _ in 0..PATIENCE {
            self.world.step().unwrap();
            if self.world.leader() == Some(survivor) {
                let machine = self.world.machine(survivor);
                machine.fail_no_more();
                return machine.life() - life;
            }
        }
        panic!("survivor did not become leader");
    }
}

struct Outcome {
    /// The new cluster reused no revision that the old one acknowledged.
    is_new: bool,
    /// Number of times the recovery was interrupted.
    interruptions: u64,
}

fn run(seed: u64, jump: Jump) -> Outcome {
    let mut scene = Scene::new(seed);
    let (survivor, lost) = (scene.survivor, scene.lost);
    scene.write(lost[0], "b", "before");
    scene.world.pass(1000);
    let shared = scene.world.shared();
    let early = async move { shared.call(survivor, Request::Recover).await };
    match scene.world.carry_out(early) {
        Err(Trouble::Error(Error::NotRecovered(NotRecovered::Led(_)))) => (),
        other => panic!("seed {seed}: {other:?}"),
    }
    let told = scene.lose_majority();
    let interruptions = scene.recover(jump, seed);
    let first = scene.write(survivor, "a", "after");
    assert_eq!((scene.read("a"), scene.read("b")), ("after".to_owned(), "before".to_owned()));

    // The old members may elect a leader before the survivor rejects them, but must not affect it.
    lost.iter().for_each(|&index| scene.world.start_one(index));
    for _ in lost {
        scene.until_ended("LeftOut");
        let ended = lost.into_iter().find(|&index| scene.world.machine(index).ended().is_some());
        scene.world.machine(ended.unwrap()).die(Death::Kill);
    }
    assert_eq!(scene.read("a"), "after");
    assert_eq!(scene.write(survivor, "a", "later"), first + 1);
    Outcome { is_new: first > told, interruptions }
}

#[test]
fn a_survivor_goes_on_alone_whenever_its_power_fails_and_the_others_find_no_place() {
    let mut interruptions = 0;
    for seed in 1..=24 {
        let outcome = run(seed, Jump::Made);
        assert!(outcome.is_new, "seed {seed}: revision reused");
        interruptions += outcome.interruptions;
    }
    assert!(interruptions >= 3, "only {interruptions} interruptions");
}

#[test]
fn a_survivor_that_goes_on_at_its_own_revision_is_found() {
    assert!((1..=3).any(|seed| !run(seed, Jump::Forgotten).is_new));
}
