//! Elections that a leader holds when a losing candidate deposes it, or to raise its term.

use orrery_proto::health::Condition;

use super::{
    history::History,
    machine::{Bug, Disks, MEMBERS, VOTERS},
    world::World,
};

/// The member with the highest ID starts last.
#[test]
fn late_member_does_not_leave_the_cluster_without_a_leader() {
    for delay_ms in [0, 2, 4, 6, 8, 12, 20, 50, 200] {
        let mut world = World::new(delay_ms, VOTERS, Bug::None, History::default());
        world.set_heartbeats(&[]);
        world.set_fixed_latency(1);
        world.start_member(0);
        world.start_member(1);
        world.advance(delay_ms);
        world.start_member(2);
        world.wait_for_leader();
        let mut leaderless_ms = 0;
        for _ in 0..1000 {
            world.advance(1);
            leaderless_ms += u64::from(world.leader().is_none());
        }
        assert!(leaderless_ms < 50, "delay {delay_ms} ms: no leader for {leaderless_ms} ms");
        for member in 0..MEMBERS {
            let condition = world.machine(member).health().unwrap().condition;
            assert_eq!(condition, Condition::Healthy, "delay {delay_ms} ms");
        }
    }
}

/// A term above the source's makes a rollback lower the term that clients see.
#[test]
fn raised_term_is_reached_by_one_election() {
    for (step, disk_ms) in [(1, 0), (1, 5), (2, 5), (1000, 5)] {
        let mut world = World::new(step, VOTERS, Bug::None, History::default());
        world.set_fixed_latency(1);
        world.start();
        world.advance(1000);
        let leader = world.wait_for_leader();
        let (term, id) = world.machine(leader).leadership().unwrap();
        world.machine(leader).disk_delays.set(Disks::Log, disk_ms, u64::MAX);
        world.machine(leader).raise_term(term + step);
        world.advance(1000);
        let leadership = world.machine(leader).leadership();
        assert_eq!(leadership, Some((term + step, id)), "step {step}, disk {disk_ms} ms");
    }
}
