//! Three members at the distances of the default regions of `orrery up`, in simulated time.

use std::time::Duration;

use base::proto::command::command::Operation;
use tokio::time::sleep;

use super::{
    clients::put,
    endpoint::Request,
    history::{History, Outcome},
    machine::{Bug, VOTERS, id},
    nemesis::links_of,
    world::World,
};

/// Returns a cluster that has derived its timing, and whose leader is member 0.
fn regions(seed: u64) -> World {
    let mut world = World::new(seed, VOTERS, Bug::None, History::default());
    world.keep_log();
    world.set_heartbeats(&[]);
    world.set_fixed_latency(43);
    world.set_link_latency((0, 2), 80);
    world.set_link_latency((1, 2), 113);
    world.start();
    world.advance(12_000);
    let leader = world.wait_for_leader();
    world.spawn_call(leader, Request::MoveLeader(id(0)));
    world.advance(3000);
    assert_eq!(world.leader(), Some(0));
    world
}

/// Starts 50 writes per second at each of `members`, for `seconds`.
fn write(world: &World, members: &[usize], seconds: u64) {
    for (member, count) in members.iter().flat_map(|m| (0..seconds * 50).map(|n| (*m, n))) {
        let ctx = world.ctx();
        world.spawn(async move {
            sleep(Duration::from_millis(count * 20)).await;
            ctx.write(member, Operation::Put(put("a", "x".to_owned(), 0))).await.unwrap();
        });
    }
}

/// Loses the leader's region, and returns the longest time without a write, in milliseconds.
fn write_gap(world: &mut World) -> u64 {
    write(world, &[1, 2], 3);
    world.advance(1000);
    world.block(&links_of(0), true);
    world.advance(4000);
    let history = world.ctx().history;
    let writes = &history.lock().writes;
    assert_eq!(writes.iter().filter(|w| matches!(w.outcome, Outcome::Ok(..))).count(), 300);
    writes.windows(2).map(|pair| pair[1].completed.ms - pair[0].completed.ms).max().unwrap()
}

#[test]
fn lost_region_is_replaced_within_a_second() {
    let gaps = [1, 2].map(|seed| write_gap(&mut regions(seed)));
    eprintln!("{gaps:?} ms");
    assert!(gaps.iter().all(|gap| *gap < 1000), "{gaps:?} ms");
}

#[test]
fn suspicions_at_different_times_cause_no_election() {
    let mut world = regions(1);
    let before = world.machine(0).leadership();
    for follower in [1, 2] {
        let one_way_ms = [0, 43, 80][follower];
        world.set_link_latency((0, follower), one_way_ms + 500);
        world.advance(100);
        world.set_link_latency((0, follower), one_way_ms);
        world.advance(600);
    }
    world.advance(1000);
    assert_eq!(world.machine(0).leadership(), before);
}
