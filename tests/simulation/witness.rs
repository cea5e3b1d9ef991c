//! Witness catch-up: one voter is partitioned for a long time, the other voter crashes, and the
//! first returns. Only the witness has the entries it missed.

use std::{sync::Arc, time::Duration};

use orrery_proto::{command::command::Operation, etcdserverpb::RangeRequest};
use orrery_raft_log::Log;
use orrery_requests::Freshness;

use super::{
    clients::{ClientContext, put},
    endpoint::{Reply, Request},
    history::History,
    machine::{Bug, Crash, WITH_WITNESS, log_options},
    mutants::Forgery,
    world::World,
};

const WITNESS: usize = 2;

/// Number of missed writes. Exceeds the default log retention of both the witness and the leader.
const MISSED: usize = 1500;

/// Number of concurrent writers.
const WRITERS: usize = 25;

/// Longer than any run.
const FOREVER_MS: u64 = 1 << 40;

/// Allows for up to two elections and the catch-up.
const RECOVERY_MS: u64 = 10_000;

struct Fixture {
    world: World,
    /// The two data-bearing voters: the leader, and the follower to partition.
    leader: usize,
    follower: usize,
}

impl Fixture {
    fn new(seed: u64, bug: Bug) -> Fixture {
        let mut world = World::new(seed, WITH_WITNESS, bug, History::default());
        world.start();
        let mut leader = world.wait_for_leader();
        while leader == WITNESS {
            leader = world.wait_for_leader();
        }
        Fixture { world, leader, follower: 1 - leader }
    }

    fn isolate_follower(&mut self, block: bool) {
        self.partition(self.follower, [self.leader, WITNESS], block);
    }

    fn partition(&mut self, member: usize, others: [usize; 2], block: bool) {
        let links = others.map(|other| [(member, other), (other, member)]).concat();
        self.world.block(&links, block);
    }

    fn applied(&mut self, member: usize) -> Option<u64> {
        self.world.machine(member).applied()
    }

    /// Performs `count` writes, which must all succeed. Returns the last revision.
    fn write(&mut self, count: usize) -> i64 {
        let (ctx, leader) = (self.world.ctx(), self.leader);
        self.world.block_on(async move {
            let write = async |ctx: ClientContext| {
                let mut last = 0;
                for i in 0..count / WRITERS {
                    let operation = Operation::Put(put("a", i.to_string(), 0));
                    last = ctx.write(leader, operation).await.unwrap();
                }
                last
            };
            let writers = (0..WRITERS).map(|_| write(ctx.clone()));
            futures::future::join_all(writers).await.into_iter().max().unwrap()
        })
    }

    /// Waits for `member` to become leader and returns the revision of a linearizable read.
    fn read(&mut self, member: usize) -> Option<i64> {
        let mut waited = 0;
        while self.world.leader() != Some(member) {
            self.world.advance(1);
            waited += 1;
            if waited > RECOVERY_MS {
                return None;
            }
        }
        let ctx = self.world.ctx();
        let range = RangeRequest { key: "a".into(), ..RangeRequest::default() };
        self.world.block_on(async move {
            match ctx.call(member, Request::Range(range, Freshness::Linearizable)).await {
                Ok(Reply::Range(_, revision)) => Some(revision),
                _ => None,
            }
        })
    }
}

/// Returns the last acknowledged revision and the revision read from the lagging voter.
fn run_long_partition(seed: u64, bug: Bug) -> (i64, Option<i64>) {
    let mut fixture = Fixture::new(seed, bug);
    fixture.write(WRITERS);
    fixture.isolate_follower(true);
    let acknowledged = fixture.write(MISSED);
    // Let the leader purge the missed entries and the witness check how far it can purge.
    fixture.world.advance(5000);
    fixture.world.crash(fixture.leader, Crash::PowerLoss, FOREVER_MS);
    let terms = fixture.world.witness_terms();
    fixture.isolate_follower(false);
    let seen = fixture.read(fixture.follower);
    assert!(seen.is_none() || fixture.world.witness_terms() > terms, "witness never led");
    (acknowledged, seen)
}

#[test]
fn witness_catches_up_lagging_voter() {
    for seed in 1..=5 {
        let (acknowledged, seen) = run_long_partition(seed, Bug::None);
        assert_eq!(seen, Some(acknowledged), "seed {seed}");
    }
}

#[test]
fn detects_premature_witness_purge() {
    let result = run_long_partition(1, Bug::Forged(Forgery::LogReplicated));
    assert_eq!(result.1, None, "{result:?}");
}

/// The caller of the Raft restart goes away before it completes, as when a leader crashes.
#[test]
fn witness_does_not_campaign_after_raft_restart() {
    let ms = Duration::from_millis;
    for seed in 1..=5 {
        let mut fixture = Fixture::new(seed, Bug::None);
        fixture.write(WRITERS);
        let terms = fixture.world.witness_terms();
        // Give the witness the shortest timeout, so that it would campaign first.
        assert!(fixture.world.machine(WITNESS).restart_raft_with_timeout(ms(50), Duration::ZERO));
        assert!(fixture.world.machine(fixture.follower).restart_raft(ms(300)));
        fixture.world.advance(100);
        // Let the follower catch up, so that it does not need the witness's log.
        while fixture.applied(fixture.follower) < fixture.applied(fixture.leader) {
            fixture.world.advance(1);
        }
        fixture.partition(fixture.leader, [fixture.follower, WITNESS], true);
        fixture.world.advance(10_000);
        assert_eq!(fixture.world.leader(), Some(fixture.follower), "seed {seed}");
        assert_eq!(fixture.world.witness_terms(), terms, "seed {seed}");
    }
}

/// A witness retains its log only while a voter needs it.
#[test]
fn witness_purges_replicated_entries() {
    let mut fixture = Fixture::new(1, Bug::None);
    fixture.write(2 * MISSED);
    fixture.world.advance(5000);
    let files = fixture.world.disk(WITNESS);
    let (log, _writer) = Log::open(Arc::new(files), log_options()).unwrap();
    let purged = log.state().purged.expect("log was not purged").index;
    assert!(purged > MISSED as u64, "{purged}");
}
