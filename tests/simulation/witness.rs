//! Witness catch-up: one voter is partitioned for a long time, the other voter crashes, and the
//! first returns. Only the witness has the entries it missed.

use std::{sync::Arc, time::Duration};

use base::{
    log::Log,
    proto::{command::command::Operation, etcdserverpb::RangeRequest},
};
use server::node::Freshness;

use super::{
    clients::{Shared, put},
    endpoint::{Reply, Request},
    history::History,
    machine::{Broken, Death, WITH_A_WITNESS, log_options},
    mutants::Lie,
    world::World,
};

const WITNESS: usize = 2;

/// Number of missed writes. Exceeds the default log retention of both the witness and the leader.
const MISSED: usize = 1500;

/// Number of concurrent writers.
const WRITERS: usize = 25;

/// Longer than any run.
const FOR_EVER_MS: u64 = 1 << 40;

/// Allows for up to two elections and the catch-up.
const RECOVERY_MS: u64 = 10_000;

struct Scene {
    world: World,
    /// The two data-bearing voters: the leader, and the follower to partition.
    leader: usize,
    away: usize,
}

impl Scene {
    fn new(seed: u64, broken: Broken) -> Scene {
        let mut world = World::new(seed, WITH_A_WITNESS, broken, History::default());
        world.start();
        let mut leader = world.until_led();
        while leader == WITNESS {
            leader = world.until_led();
        }
        Scene { world, leader, away: 1 - leader }
    }

    fn cut_off(&mut self, cut: bool) {
        self.part(self.away, [self.leader, WITNESS], cut);
    }

    fn part(&mut self, one: usize, others: [usize; 2], cut: bool) {
        let ways = others.map(|other| [(one, other), (other, one)]).concat();
        self.world.block(&ways, cut);
    }

    fn applied(&mut self, member: usize) -> Option<u64> {
        self.world.machine(member).applied()
    }

    /// Performs `count` writes, which must all succeed. Returns the last revision.
    fn write(&mut self, count: usize) -> i64 {
        let (shared, leader) = (self.world.shared(), self.leader);
        self.world.carry_out(async move {
            let write = async |shared: Shared| {
                let mut last = 0;
                for number in 0..count / WRITERS {
                    let operation = Operation::Put(put("a", number.to_string(), 0));
                    last = shared.write(leader, operation).await.unwrap();
                }
                last
            };
            let writers = (0..WRITERS).map(|_| write(shared.clone()));
            futures::future::join_all(writers).await.into_iter().max().unwrap()
        })
    }

    /// Waits for `member` to become leader and returns the revision of a linearizable read.
    fn read(&mut self, member: usize) -> Option<i64> {
        let mut waited = 0;
        while self.world.leader() != Some(member) {
            self.world.pass(1);
            waited += 1;
            if waited > RECOVERY_MS {
                return None;
            }
        }
        let shared = self.world.shared();
        let range = RangeRequest { key: "a".into(), ..RangeRequest::default() };
        self.world.carry_out(async move {
            match shared.call(member, Request::Range(range, Freshness::Linearizable)).await {
                Ok(Reply::Range(_, revision)) => Some(revision),
                _ => None,
            }
        })
    }
}

/// Returns the last acknowledged revision and the revision read from the lagging voter.
fn long_absence(seed: u64, broken: Broken) -> (i64, Option<i64>) {
    let mut scene = Scene::new(seed, broken);
    scene.write(WRITERS);
    scene.cut_off(true);
    let acknowledged = scene.write(MISSED);
    // Let the leader purge the missed entries and the witness check how far it can purge.
    scene.world.pass(5000);
    scene.world.die(scene.leader, Death::PowerLoss, FOR_EVER_MS);
    let lent = scene.world.terms_lent();
    scene.cut_off(false);
    let seen = scene.read(scene.away);
    assert!(seen.is_none() || scene.world.terms_lent() > lent, "witness never led");
    (acknowledged, seen)
}

#[test]
fn a_witness_brings_a_voter_up_to_date_that_missed_everything() {
    for seed in 1..=5 {
        let (acknowledged, seen) = long_absence(seed, Broken::Not);
        assert_eq!(seen, Some(acknowledged), "seed {seed}");
    }
}

#[test]
fn a_witness_that_forgets_what_a_voter_lacks_is_found() {
    let found = long_absence(1, Broken::Flattered(Lie::Shared));
    assert_eq!(found.1, None, "{found:?}");
}

/// The caller of the Raft restart goes away before it completes, as when a leader crashes.
#[test]
fn a_witness_whose_raft_starts_anew_leaves_elections_to_others() {
    let milliseconds = Duration::from_millis;
    for seed in 1..=5 {
        let mut scene = Scene::new(seed, Broken::Not);
        scene.write(WRITERS);
        let lent = scene.world.terms_lent();
        // Give the witness the shortest timeout, so that it would campaign first.
        assert!(scene.world.machine(WITNESS).order_raft(milliseconds(50), Duration::ZERO));
        assert!(scene.world.machine(scene.away).restart_raft(milliseconds(300)));
        scene.world.pass(100);
        // Let the follower catch up, so that it does not need the witness's log.
        while scene.applied(scene.away) < scene.applied(scene.leader) {
            scene.world.pass(1);
        }
        scene.part(scene.leader, [scene.away, WITNESS], true);
        scene.world.pass(10_000);
        assert_eq!(scene.world.leader(), Some(scene.away), "seed {seed}");
        assert_eq!(scene.world.terms_lent(), lent, "seed {seed}");
    }
}

/// A witness retains its log only while a voter needs it.
#[test]
fn a_witness_forgets_what_all_have() {
    let mut scene = Scene::new(1, Broken::Not);
    scene.write(2 * MISSED);
    scene.world.pass(5000);
    let files = scene.world.disk(WITNESS);
    let (log, _writer) = Log::open(Arc::new(files), log_options()).unwrap();
    let purged = log.state().purged.expect("log was not purged").index;
    assert!(purged > MISSED as u64, "{purged}");
}
