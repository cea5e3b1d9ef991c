//! Three members at the distances of the default regions of `orrery up`, in simulated time.

use std::time::Duration;

use orrery_proto::{
    command::command::Operation,
    etcdserverpb::RangeRequest,
    read_mode::ReadMode,
    region::{Location, RegionsConfigureRequest},
};
use orrery_requests::Freshness;
use tokio::time::sleep;

use super::{
    clients::put,
    endpoint::Request,
    history::{History, Outcome},
    machine::{Bug, Crash, ELECTION, VOTERS, id},
    nemesis::links_of,
    world::World,
};

/// Returns a cluster that has derived its timing, and whose leader is member 0.
fn regions(seed: u64) -> World {
    let mut world = World::new(seed, VOTERS, Bug::None, History::default());
    world.keep_log();
    world.support_read_modes();
    (0..3).for_each(|member| world.machine(member).clock.state().bound = Some(1000));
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
fn another_region_takes_over_only_with_automatic_failover() {
    for is_automatic in [false, true] {
        let mut world = World::new(1, VOTERS, Bug::None, History::default());
        let locations = Vec::from_iter((0..3).map(|member| {
            let location_name = format!("region{member}");
            world.machine(member).region.clone_from(&location_name);
            Location { location_name, failover_priority: member as u32, offline: false }
        }));
        world.set_fixed_latency(2);
        world.start();
        world.advance(3000);
        let enable_automatic_failover = Some(is_automatic);
        let policy =
            RegionsConfigureRequest { locations, enable_automatic_failover, failback: None };
        let ctx = world.ctx();
        world
            .block_on(async move { ctx.call(0, Request::ConfigureRegions(policy)).await.unwrap() });
        world.advance(1000);
        assert_eq!(world.leader(), Some(0));

        let down_ms = 20 * ELECTION.as_millis() as u64;
        world.crash(0, Crash::Kill, down_ms + 1);
        world.advance(down_ms);
        assert_eq!(world.leader().is_some(), is_automatic);
    }
}

/// Returns how many messages an idle cluster with the default timing sends per second.
fn idle_messages(one_way_ms: u64) -> u64 {
    let mut world = World::new(1, VOTERS, Bug::None, History::default());
    world.set_heartbeats(&[]);
    world.set_fixed_latency(one_way_ms);
    world.start();
    world.advance(8000);
    let in_flight = (0..2000).map(|_| {
        world.advance(1);
        world.messages_in_flight() as u64
    });
    // Each message is counted in every millisecond of its way.
    in_flight.sum::<u64>() / one_way_ms / 2
}

#[test]
fn only_a_leader_with_a_distant_voter_sends_liveness_messages() {
    let [near, distant] = [2, 8].map(idle_messages);
    // They alone would be 80: two voters get 20 per second, and reply to each.
    assert!(near < 80 && distant >= 80, "{near}, then {distant}");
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

/// Returns each member's slowest linearizable read and the slowest write, in milliseconds.
fn slowest(world: &mut World, mode: ReadMode) -> ([u64; 3], u64) {
    world.set_read_mode(mode, 0);
    world.advance(3000);
    write(world, &[0, 1, 2], 1);
    for (member, count) in (0..3).flat_map(|member| (0..100).map(move |count| (member, count))) {
        let ctx = world.ctx();
        world.spawn(async move {
            sleep(Duration::from_millis(count * 11)).await;
            let key = RangeRequest { key: "a".into(), ..RangeRequest::default() };
            ctx.read(member, key, Freshness::Linearizable).await.unwrap();
        });
    }
    world.advance(2000);
    let history = world.ctx().history;
    let mut history = history.lock();
    let mut reads = [0; 3];
    for read in history.reads.drain(..) {
        reads[read.member] = reads[read.member].max(read.completed.ms - read.invoked.ms);
    }
    let write = history.writes.drain(..).map(|w| w.completed.ms - w.invoked.ms).max().unwrap();
    eprintln!("{mode:?}: reads {reads:?} ms, writes {write} ms");
    (reads, write)
}

#[test]
fn reads_are_local_where_the_mode_promises_it() {
    let mut world = regions(1);
    let mut check = |mode, expected| {
        let (reads, write) = slowest(&mut world, mode);
        assert_eq!(reads.map(|ms| ms < 10), expected, "{mode:?}");
        assert!(write < 2 * 226 + 10, "{mode:?}");
    };
    check(ReadMode::LeaderLease, [true, false, false]);
    check(ReadMode::CommitWait, [true; 3]);
    check(ReadMode::ReadIndex, [false; 3]);
}

#[test]
fn only_the_member_with_a_wrong_clock_falls_back() {
    let mut world = regions(1);
    world.machine(2).clock.state().offset = -200_000;
    world.advance(11_000);
    let (reads, _) = slowest(&mut world, ReadMode::CommitWait);
    assert_eq!(reads.map(|ms| ms < 10), [true, true, false]);
    assert_eq!(world.machine(2).usable_read_mode(), None);
    world.machine(2).clock.state().offset = 0;
    world.advance(11_000);
    assert_eq!(world.machine(2).usable_read_mode(), Some(ReadMode::CommitWait));
}

#[test]
fn lost_region_fails_no_write_in_any_mode() {
    for (mode, limit) in [(ReadMode::LeaderLease, 1000), (ReadMode::CommitWait, 1300)] {
        let mut world = regions(1);
        world.set_read_mode(mode, 0);
        world.advance(3000);
        let gap = write_gap(&mut world);
        assert!(gap < limit, "{mode:?}: {gap} ms");
        assert_eq!([1, 2].map(|member| world.machine(member).usable_read_mode()), [Some(mode); 2]);
    }
}
