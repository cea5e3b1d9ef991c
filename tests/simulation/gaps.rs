//! Write unavailability during leader changes. Time is simulated, so results depend only on round
//! trips and timers, not on host load.

use std::time::Duration;

use base::proto::{command::command::Operation, etcdserverpb::RangeRequest};
use futures::future::{join, join_all};
use server::node::Freshness;
use tokio::time::sleep;

use super::{
    clients::put,
    history::{Fate, History},
    machine::{Broken, Death, ELECTION, MEMBERS, VOTERS},
    nemesis::Fault,
    world::World,
};

/// Round-trip time between any two members.
const ROUND_TRIP_MS: u64 = 20;

/// Number of entries written before the fault, in batches of `BATCH_SIZE`.
const ENTRIES: usize = 500;
const AT_A_TIME: usize = 100;

/// Interval between writes to each member.
const PERIOD_MS: u64 = 4;

/// Duration of the write load before and after the fault.
const BEFORE_MS: u64 = 100;
const AFTER_MS: u64 = 400;

struct Scene {
    world: World,
    leader: usize,
}

impl Scene {
    fn new(seed: u64) -> Scene {
        let mut world = World::new(seed, VOTERS, Broken::Not, History::default());
        world.keep_log();
        world.set_distance(ROUND_TRIP_MS / 2);
        world.start();
        let leader = world.until_led();
        let shared = world.shared();
        world.carry_out(async move {
            for _ in 0..ENTRIES / AT_A_TIME {
                let write = |_| shared.write(leader, Operation::Put(put("a", "x".to_owned(), 0)));
                join_all((0..AT_A_TIME).map(write)).await;
            }
        });
        Scene { world, leader }
    }

    /// Injects `fault` and returns the longest gap between acknowledged writes, in milliseconds.
    fn longest_gap(&mut self, fault: Fault) -> u64 {
        let shared = self.world.shared();
        for member in 0..MEMBERS {
            let shared = shared.clone();
            self.world.spawn(async move {
                for _ in 0..(BEFORE_MS + AFTER_MS) / PERIOD_MS {
                    let shared = shared.clone();
                    tokio::spawn(async move {
                        let put = Operation::Put(put("a", "x".to_owned(), 0));
                        // A failed write shows up as a gap.
                        let _ = shared.write(member, put).await;
                    });
                    sleep(Duration::from_millis(PERIOD_MS)).await;
                }
            });
        }
        self.world.pass(BEFORE_MS);
        let begun = shared.history.ms();
        self.world.strike(fault);
        self.world.pass(AFTER_MS);
        let book = shared.history.book();
        let done = book.writes.iter().filter(|write| matches!(write.fate, Fate::Done(..)));
        let mut times: Vec<u64> = done.map(|write| write.ended.ms).collect();
        times.push(shared.history.ms());
        times.sort_unstable();
        let gaps = times.windows(2).filter(|pair| pair[1] >= begun).map(|pair| pair[1] - pair[0]);
        gaps.max().unwrap()
    }
}

/// Asserts an upper bound on the write gap. `fault` receives the leader's index.
#[track_caller]
fn check(what: &str, most_round_trips: u64, fault: impl Fn(usize) -> Fault) {
    let gaps = (1..=2).map(|seed| {
        let mut scene = Scene::new(seed);
        scene.longest_gap(fault(scene.leader))
    });
    let gaps: Vec<u64> = gaps.collect();
    eprintln!("{what}: {gaps:?} ms");
    assert!(gaps.iter().all(|gap| *gap <= most_round_trips * ROUND_TRIP_MS), "{gaps:?} ms");
}

#[test]
fn a_planned_switch_takes_an_order_votes_and_a_write() {
    let transfer = |leader| Fault::Transfer { to: (leader + 1) % MEMBERS, deaf_ms: None };
    check("transfer", 3, transfer);
}

#[test]
fn a_leader_that_is_killed_is_succeeded_without_a_timeout() {
    let kill =
        |leader| Fault::Die { members: vec![leader], death: Death::Kill, down_ms: 2 * AFTER_MS };
    check("kill", 6, kill);
}

#[test]
fn a_leader_that_is_cut_off_costs_no_request_and_strong_reads_wait_no_longer_than_writes() {
    for seed in 1..=2 {
        let Scene { mut world, leader } = Scene::new(seed);
        let others = [(leader + 1) % MEMBERS, (leader + 2) % MEMBERS];
        world.block(others.map(|other| [(leader, other), (other, leader)]).as_flattened(), true);
        let shared = world.shared();
        let waits = world.carry_out(async move {
            let (shared, begun) = (&shared, shared.history.ms());
            let write = |member| async move {
                shared.write(member, Operation::Put(put("a", "y".to_owned(), 0))).await.unwrap();
                shared.history.ms() - begun
            };
            let read = |member| async move {
                let key = RangeRequest { key: "a".into(), ..RangeRequest::default() };
                shared.read(member, key, Freshness::Linearizable).await.unwrap();
                shared.history.ms() - begun
            };
            join_all(others.map(|member| join(write(member), read(member)))).await
        });
        for (write_ms, read_ms) in waits {
            assert!(read_ms <= write_ms, "seed {seed}: read {read_ms} ms, write {write_ms} ms");
            // Failover must complete before the election timeout would even have fired.
            assert!(Duration::from_millis(write_ms) < ELECTION, "seed {seed}: {write_ms} ms");
        }
    }
}

#[test]
fn a_member_that_returns_and_needs_a_snapshot_fails_no_write() {
    for seed in 1..=3 {
        let mut world = World::new(seed, VOTERS, Broken::Not, History::default());
        world.set_distance(ROUND_TRIP_MS / 2);
        world.start();
        let lost = world.until_led();
        world.pass(BEFORE_MS);
        world.machine(lost).die(Death::Kill);
        let shared = world.shared();
        // Open loop: each write starts on schedule, without waiting for the previous one.
        let write = move |member, number| {
            let shared = shared.clone();
            async move {
                sleep(Duration::from_millis(number * PERIOD_MS)).await;
                shared.write(member, Operation::Put(put("a", "x".to_owned(), 0))).await
            }
        };
        // Write long enough for the other members to purge their logs.
        world.carry_out(join_all((0..400).map(|number| write((lost + 1) % MEMBERS, number))));
        world.start_one(lost);
        let written = world.carry_out(join_all((1..100).map(|number| write(lost, number))));
        assert_eq!(world.machine(lost).snapshots(), 1, "seed {seed}");
        assert!(written.iter().all(Result::is_ok), "seed {seed}: {written:?}");
    }
}
