//! Lease lifetimes across leader failure and rapid leader changes.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use base::{
    proto::{
        command::command::Operation,
        etcdserverpb::{LeaseGrantRequest, RangeRequest},
    },
    types::LeaseId,
};
use server::node::Freshness;
use tokio::time::sleep;

use super::{
    clients::{Shared, put},
    endpoint::{Reply, Request},
    history::History,
    machine::{Broken, Death, MEMBERS, VOTERS},
    world::World,
};

/// TTL of every lease in these tests, in seconds.
const TTL: i64 = 4;
const TTL_MS: u64 = 4000;

fn quiet(seed: u64) -> (World, usize) {
    let mut world = World::new(seed, VOTERS, Broken::Not, History::default());
    world.set_distance(20);
    world.start();
    let leader = world.until_led();
    // Let all peers connect.
    world.pass(500);
    (world, leader)
}

/// Grants a lease through `member` and attaches a key named after its ID.
async fn grant(shared: &Shared, member: usize, id: i64) {
    let request = Request::Grant(LeaseGrantRequest { id, ttl: TTL });
    shared.call(member, request).await.unwrap();
    let key = format!("{id:03}");
    shared.write(member, Operation::Put(put(&key, key.clone(), id))).await.unwrap();
}

async fn is_renewed(shared: &Shared, member: usize, id: i64) -> bool {
    let renewed = shared.call(member, Request::KeepAlive(LeaseId::from_wire(id).unwrap())).await;
    matches!(renewed, Ok(Reply::KeptAlive(Some(TTL))))
}

/// Returns the leases whose keys still exist on `member`.
fn present(world: &mut World, member: usize) -> Vec<i64> {
    let shared = world.shared();
    let all = RangeRequest { key: "0".into(), range_end: "a".into(), ..RangeRequest::default() };
    let read = async move { shared.call(member, Request::Range(all, Freshness::Any)).await };
    match world.carry_out(read) {
        Ok(Reply::Range(found, _)) => found.kvs.iter().map(|kv| kv.lease).collect(),
        other => panic!("{other:?}"),
    }
}

/// Renewals are staggered so that they race with the leader's checkpoints of overdue leases. The
/// leader is then killed.
#[test]
fn a_lease_that_was_renewed_lives_as_long_as_promised_under_the_next_leader() {
    const LEASES: i64 = 100;
    let (mut world, leader) = quiet(1);
    let promised: Arc<Mutex<BTreeMap<i64, u64>>> = Arc::default();
    for id in 1..=LEASES {
        let (shared, promised) = (world.shared(), promised.clone());
        world.spawn(async move {
            grant(&shared, leader, id).await;
            sleep(Duration::from_millis(1900 + id.unsigned_abs() * 6)).await;
            if is_renewed(&shared, leader, id).await {
                promised.lock().unwrap().insert(id, shared.history.ms() + TTL_MS);
            }
        });
    }
    world.pass(2800);
    world.machine(leader).die(Death::Kill);
    let promised = promised.lock().unwrap().clone();
    assert!(promised.len() > 50, "{} were renewed", promised.len());

    let survivor = (leader + 1) % MEMBERS;
    let mut gone: BTreeMap<i64, u64> = BTreeMap::new();
    while gone.len() < promised.len() {
        world.pass(20);
        let (there, now) = (present(&mut world, survivor), world.shared().history.ms());
        let missing = promised.keys().filter(|id| !there.contains(id));
        for id in missing {
            gone.entry(*id).or_insert(now);
        }
    }
    let early = promised.iter().map(|(id, until)| (until.saturating_sub(gone[id]), id));
    let (ms, id) = early.max().unwrap();
    assert_eq!(ms, 0, "lease {id} expired {ms} ms early");
}

/// Failpoints are process-wide, so run this test alone.
#[test]
#[ignore = "sets a process-wide failpoint"]
#[should_panic = "ms early"]
fn a_renewal_that_the_others_are_not_told_of_is_found() {
    fail::cfg("renewed-untold", "return").unwrap();
    a_lease_that_was_renewed_lives_as_long_as_promised_under_the_next_leader();
}

#[test]
fn a_lease_that_nobody_renews_ends_however_often_its_leader_dies() {
    for seed in 1..=3 {
        let (mut world, leader) = quiet(seed);
        let shared = world.shared();
        let granted = world.shared().history.ms();
        world.carry_out(async move { grant(&shared, leader, 1).await });
        loop {
            // Less than half the TTL.
            world.pass(1700);
            let leader = world.until_led();
            if present(&mut world, leader).is_empty() {
                break;
            }
            let lived = world.shared().history.ms() - granted;
            assert!(lived < TTL_MS * 4, "seed {seed}: TTL is {TTL_MS} ms, still alive at {lived}");
            world.machine(leader).die(Death::Kill);
            world.pass(200);
            world.start_one(leader);
        }
    }
}

/// Leases cannot be renewed without a quorum, so the outage must not expire them.
#[test]
fn a_lease_outlives_a_time_in_which_nobody_could_renew_it() {
    for seed in 1..=6 {
        let (mut world, leader) = quiet(seed);
        let shared = world.shared();
        world.carry_out(async move { grant(&shared, leader, 1).await });
        let pairs = (0..MEMBERS).flat_map(|one| (0..MEMBERS).map(move |other| (one, other)));
        let ways: Vec<_> = pairs.filter(|(one, other)| one != other).collect();
        world.block(&ways, true);
        world.pass(TTL_MS + 1000);
        world.block(&ways, false);
        let shared = world.shared();
        let renewed = async move { is_renewed(&shared, leader, 1).await };
        assert!(world.carry_out(renewed), "seed {seed}");
    }
}
