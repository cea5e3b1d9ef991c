//! Write unavailability during leader changes. Time is simulated, so results depend only on round
//! trips and timers, not on host load.

use std::time::Duration;

use futures::future::{join, join_all};
use orrery_proto::{command::command::Operation, etcdserverpb::RangeRequest};
use orrery_requests::Freshness;
use tokio::time::sleep;

use super::{
    clients::put,
    endpoint::Request,
    history::{History, Outcome},
    machine::{Bug, Crash, ELECTION, MEMBERS, VOTERS},
    nemesis::Fault,
    world::World,
};

/// Round-trip time between any two members.
const ROUND_TRIP_MS: u64 = 20;

/// Number of entries written before the fault, in batches of `BATCH_SIZE`.
const ENTRIES: usize = 500;
const BATCH_SIZE: usize = 100;

/// Interval between writes to each member.
const PERIOD_MS: u64 = 4;

/// Duration of the write load before and after the fault.
const BEFORE_MS: u64 = 100;
const AFTER_MS: u64 = 400;

struct Fixture {
    world: World,
    leader: usize,
}

impl Fixture {
    fn new(seed: u64) -> Fixture {
        let mut world = World::new(seed, VOTERS, Bug::None, History::default());
        world.keep_log();
        world.set_fixed_latency(ROUND_TRIP_MS / 2);
        world.start();
        let leader = world.wait_for_leader();
        let ctx = world.ctx();
        world.block_on(async move {
            for _ in 0..ENTRIES / BATCH_SIZE {
                let write = |_| ctx.write(leader, Operation::Put(put("a", "x".to_owned(), 0)));
                join_all((0..BATCH_SIZE).map(write)).await;
            }
        });
        Fixture { world, leader }
    }

    /// Injects `fault` and returns the longest gap between acknowledged writes, in milliseconds.
    fn longest_gap(&mut self, fault: Fault) -> u64 {
        let ctx = self.world.ctx();
        for member in 0..MEMBERS {
            let ctx = ctx.clone();
            self.world.spawn(async move {
                for _ in 0..(BEFORE_MS + AFTER_MS) / PERIOD_MS {
                    let ctx = ctx.clone();
                    tokio::spawn(async move {
                        let put = Operation::Put(put("a", "x".to_owned(), 0));
                        // A failed write shows up as a gap.
                        let _ = ctx.write(member, put).await;
                    });
                    sleep(Duration::from_millis(PERIOD_MS)).await;
                }
            });
        }
        self.world.advance(BEFORE_MS);
        let start = ctx.history.ms();
        self.world.inject(fault);
        self.world.advance(AFTER_MS);
        let data = ctx.history.lock();
        let done = data.writes.iter().filter(|write| matches!(write.outcome, Outcome::Ok(..)));
        let mut times: Vec<u64> = done.map(|write| write.completed.ms).collect();
        times.push(ctx.history.ms());
        times.sort_unstable();
        let gaps = times.windows(2).filter(|pair| pair[1] >= start).map(|pair| pair[1] - pair[0]);
        gaps.max().unwrap()
    }
}

/// Asserts an upper bound on the write gap. `fault` receives the leader's index.
#[track_caller]
fn check(name: &str, max_round_trips: u64, fault: impl Fn(usize) -> Fault) {
    let gaps = (1..=2).map(|seed| {
        let mut fixture = Fixture::new(seed);
        fixture.longest_gap(fault(fixture.leader))
    });
    let gaps: Vec<u64> = gaps.collect();
    eprintln!("{name}: {gaps:?} ms");
    assert!(gaps.iter().all(|gap| *gap <= max_round_trips * ROUND_TRIP_MS), "{gaps:?} ms");
}

#[test]
fn leader_transfer_takes_three_round_trips() {
    let transfer = |leader| Fault::Transfer { to: (leader + 1) % MEMBERS, deaf_ms: None };
    check("transfer", 3, transfer);
}

/// The early election after startup is due within three heartbeats. A first leader that has already
/// handed over by then must not campaign, although it has never heard from another leader.
#[test]
fn first_leader_does_not_campaign_during_transfer() {
    for seed in 1..=16 {
        let mut world = World::new(seed, VOTERS, Bug::None, History::default());
        world.set_heartbeats(&[100]);
        world.set_fixed_latency(1);
        world.start();
        let first = world.wait_for_leader();
        let (term, _) = world.machine(first).leadership().unwrap();
        let target = world.machine((first + 1) % MEMBERS).id();
        world.advance(20);
        // Slow links prolong the time in which the first leader has voted and knows no leader.
        world.set_fixed_latency(50);
        world.spawn_call(first, Request::MoveLeader(target));
        world.advance(1000);
        assert_eq!(world.machine(first).leadership(), Some((term + 1, target)), "seed {seed}");
    }
}

#[test]
fn killed_leader_is_replaced_without_timeout() {
    let kill =
        |leader| Fault::Crash { members: vec![leader], kind: Crash::Kill, down_ms: 2 * AFTER_MS };
    check("kill", 6, kill);
}

/// A member that is stopped gracefully first transfers its leadership.
#[test]
fn rolling_restart_delays_writes_by_three_round_trips_at_most() {
    let mut fixture = Fixture::new(1);
    let mut gaps = Vec::new();
    for member in 0..MEMBERS {
        // The simulation cancels some transfers.
        while fixture.world.wait_for_leader() == member {
            assert!(gaps.len() < 2 * MEMBERS, "m{member} stays the leader");
            let transfer = Fault::Transfer { to: (member + 1) % MEMBERS, deaf_ms: None };
            gaps.push(fixture.longest_gap(transfer));
        }
        let restart =
            Fault::Crash { members: vec![member], kind: Crash::Kill, down_ms: AFTER_MS / 4 };
        gaps.push(fixture.longest_gap(restart));
    }
    assert!(gaps.len() > MEMBERS, "no leader was restarted");
    assert!(gaps.iter().all(|gap| *gap <= 3 * ROUND_TRIP_MS), "{gaps:?} ms");
}

#[test]
fn leader_partition_fails_no_request_and_reads_recover_with_writes() {
    for seed in 1..=2 {
        let Fixture { mut world, leader } = Fixture::new(seed);
        let others = [(leader + 1) % MEMBERS, (leader + 2) % MEMBERS];
        world.block(others.map(|other| [(leader, other), (other, leader)]).as_flattened(), true);
        let ctx = world.ctx();
        let latencies = world.block_on(async move {
            let (ctx, start) = (&ctx, ctx.history.ms());
            let write = |member| async move {
                ctx.write(member, Operation::Put(put("a", "y".to_owned(), 0))).await.unwrap();
                ctx.history.ms() - start
            };
            let read = |member| async move {
                let key = RangeRequest { key: "a".into(), ..RangeRequest::default() };
                ctx.read(member, key, Freshness::Linearizable).await.unwrap();
                ctx.history.ms() - start
            };
            join_all(others.map(|member| join(write(member), read(member)))).await
        });
        for (write_ms, read_ms) in latencies {
            assert!(read_ms <= write_ms, "seed {seed}: read {read_ms} ms, write {write_ms} ms");
            // Failover must complete before the election timeout would even have fired.
            assert!(Duration::from_millis(write_ms) < ELECTION, "seed {seed}: {write_ms} ms");
        }
    }
}

/// Installing a snapshot discards pending proposals, so writes forwarded before it would fail with
/// an unknown outcome (for 1.7 s when a region returns after 10 minutes). The leader must reject
/// proposals from a member that needs a snapshot, and that member must retry them afterwards.
#[test]
fn writes_succeed_during_snapshot_catch_up() {
    for seed in 1..=3 {
        let mut world = World::new(seed, VOTERS, Bug::None, History::default());
        world.set_fixed_latency(ROUND_TRIP_MS / 2);
        world.start();
        let victim = world.wait_for_leader();
        world.advance(BEFORE_MS);
        world.machine(victim).crash(Crash::Kill);
        let ctx = world.ctx();
        // Open loop: each write starts on schedule, without waiting for the previous one.
        let write = move |member, i| {
            let ctx = ctx.clone();
            async move {
                sleep(Duration::from_millis(i * PERIOD_MS)).await;
                ctx.write(member, Operation::Put(put("a", "x".to_owned(), 0))).await
            }
        };
        // Write long enough for the other members to purge their logs.
        world.block_on(join_all((0..400).map(|i| write((victim + 1) % MEMBERS, i))));
        world.start_member(victim);
        let results = world.block_on(join_all((1..100).map(|i| write(victim, i))));
        assert_eq!(world.machine(victim).snapshots(), 1, "seed {seed}");
        assert!(results.iter().all(Result::is_ok), "seed {seed}: {results:?}");
    }
}
