//! Lease lifetimes, also across leader failure, rapid leader changes and stalled disks.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use orrery_proto::{
    command::command::Operation,
    etcdserverpb::{LeaseGrantRequest, PutRequest, RangeRequest},
    health::Condition,
};
use orrery_requests::Freshness;
use orrery_types::LeaseId;
use tokio::time::sleep;

use super::{
    clients::{ClientContext, put},
    endpoint::{Reply, Request},
    history::History,
    machine::{Bug, Crash, Disks, MEMBERS, VOTERS},
    nemesis::Fault,
    world::World,
};

/// TTL of every lease in these tests, in seconds.
const TTL: i64 = 4;
const TTL_MS: u64 = 4000;

fn start_cluster(seed: u64) -> (World, usize) {
    let mut world = World::new(seed, VOTERS, Bug::None, History::default());
    world.set_fixed_latency(20);
    world.start();
    let leader = world.wait_for_leader();
    // Let all peers connect.
    world.advance(500);
    (world, leader)
}

/// Grants a lease through `member` and attaches a key named after its ID.
async fn grant(ctx: &ClientContext, member: usize, id: i64) {
    let request = Request::Grant(LeaseGrantRequest { id, ttl: TTL });
    ctx.call(member, request).await.unwrap();
    let key = format!("{id:03}");
    ctx.write(member, Operation::Put(put(&key, key.clone(), id))).await.unwrap();
}

async fn try_renew(ctx: &ClientContext, member: usize, id: i64) -> bool {
    let renewed = ctx.call(member, Request::KeepAlive(LeaseId::from_wire(id).unwrap())).await;
    matches!(renewed, Ok(Reply::KeepAlive(Some(TTL))))
}

/// Returns the leases whose keys still exist on `member`.
fn live_leases(world: &mut World, member: usize) -> Vec<i64> {
    let ctx = world.ctx();
    let all = RangeRequest { key: "0".into(), range_end: "a".into(), ..RangeRequest::default() };
    let read = async move { ctx.call(member, Request::Range(all, Freshness::Any)).await };
    match world.block_on(read) {
        Ok(Reply::Range(resp, _)) => resp.kvs.iter().map(|kv| kv.lease).collect(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn lease_expires_one_ttl_after_its_last_renewal() {
    let (mut world, leader) = start_cluster(1);
    let ctx = world.ctx();
    let revision = world.block_on(async move {
        grant(&ctx, leader, 1).await;
        let write = |key, lease| ctx.write(leader, Operation::Put(put(key, key.into(), lease)));
        write("002", 1).await.unwrap();
        let revision = write("003", 0).await.unwrap();
        sleep(Duration::from_millis(TTL_MS * 5 / 8)).await;
        assert!(try_renew(&ctx, leader, 1).await);
        revision
    });
    world.advance(TTL_MS - 200);
    assert_eq!(live_leases(&mut world, leader), [1, 1, 0]);
    world.advance(500);
    assert_eq!(live_leases(&mut world, leader), [0]);
    let ctx = world.ctx();
    world.block_on(async move {
        let id = LeaseId::from_wire(1).unwrap();
        let renewed = ctx.call(leader, Request::KeepAlive(id)).await;
        assert!(matches!(renewed, Ok(Reply::KeepAlive(None))), "{renewed:?}");
        // Both keys were deleted in one revision, and the ID is free again.
        ctx.call(leader, Request::Grant(LeaseGrantRequest { id: 1, ttl: TTL })).await.unwrap();
        let next = ctx.write(leader, Operation::Put(put("004", String::new(), 1))).await;
        assert_eq!(next, Ok(revision + 2));
    });
}

/// Hangs `disks` on the members at these distances from the leader for over twice the TTL. Each
/// member renews a lease at its interval meanwhile, beside writes, and no renewal may fail.
#[track_caller]
fn check_renewals(mut world: World, disks: Disks, stalled: &[usize], intervals_ms: [u64; MEMBERS]) {
    const STALL_MS: u64 = 2 * TTL_MS + 1000;
    const WRITE_INTERVAL_MS: u64 = 50;
    let leader = world.wait_for_leader();
    let ctx = world.ctx();
    world.block_on(async move {
        for member in 0..MEMBERS {
            grant(&ctx, member, member as i64 + 1).await;
        }
    });
    let stalled = Vec::from_iter(stalled.iter().map(|distance| (leader + distance) % MEMBERS));
    for &member in &stalled {
        world.inject(Fault::SlowDisk { member, disks, latency_ms: STALL_MS, for_ms: STALL_MS });
    }
    // Too large to be applied inline, so it blocks a hung data disk.
    let large = PutRequest { value: vec![0; 600_000].into(), ..put("large", String::new(), 0) };
    world.spawn_call(leader, Request::Put(large));
    for count in 1..STALL_MS / WRITE_INTERVAL_MS {
        let ctx = world.ctx();
        world.spawn(async move {
            sleep(Duration::from_millis(count * WRITE_INTERVAL_MS)).await;
            // The stall makes most of these time out.
            drop(ctx.call(leader, Request::Put(put("other", String::new(), 0))).await);
        });
    }
    let ctx = world.ctx();
    let end_ms = ctx.history.ms() + STALL_MS - 500;
    let renew = async move |member: usize| {
        let interval_ms = intervals_ms[member];
        for round in (0..).take_while(|_| ctx.history.ms() + interval_ms <= end_ms) {
            sleep(Duration::from_millis(interval_ms - 100)).await;
            assert!(try_renew(&ctx, member, member as i64 + 1).await, "m{member}, round {round}");
        }
    };
    world.block_on(async move { tokio::join!(renew(0), renew(1), renew(2)) });
    let health = world.machine(stalled[0]).health().unwrap();
    assert_ne!(health.condition, Condition::Healthy, "nothing has stalled");
    world.advance(2000);
    assert_eq!(live_leases(&mut world, leader), [1, 2, 3]);
}

#[test]
fn leases_are_renewed_during_stalls() {
    // After half the TTL the leader writes a checkpoint, which the renewal must reset.
    check_renewals(start_cluster(1).0, Disks::Data, &[0, 1, 2], [500, 2600, 500]);
    check_renewals(start_cluster(1).0, Disks::Log, &[0, 1, 2], [500; MEMBERS]);
    check_renewals(start_cluster(1).0, Disks::Log, &[1], [500; MEMBERS]);
}

/// The permission check of a renewal must not wait for apply either.
#[test]
fn leases_are_renewed_during_an_apply_stall_with_auth() {
    let (mut world, leader) = start_cluster(1);
    let ctx = world.ctx();
    world.block_on(async move { ctx.call(leader, Request::EnableAuth).await }).unwrap();
    // Let the followers apply that too.
    world.advance(200);
    check_renewals(world, Disks::Data, &[0, 1, 2], [500, 2600, 500]);
}

/// An older checkpoint that is applied after a renewal shortens the lease on the next leader: 338
/// of 15,000 leases just renewed for 30 s then expire after about 12 s. A renewal must be
/// acknowledged only once no member has a shorter remaining TTL on record.
///
/// Renewals are staggered so that they race with the leader's checkpoints of overdue leases. The
/// leader is then killed.
#[test]
fn renewed_lease_keeps_ttl_across_leader_change() {
    const LEASES: i64 = 100;
    let (mut world, leader) = start_cluster(1);
    let deadlines: Arc<Mutex<BTreeMap<i64, u64>>> = Arc::default();
    for id in 1..=LEASES {
        let (ctx, deadlines) = (world.ctx(), deadlines.clone());
        world.spawn(async move {
            grant(&ctx, leader, id).await;
            sleep(Duration::from_millis(1900 + id.unsigned_abs() * 6)).await;
            if try_renew(&ctx, leader, id).await {
                deadlines.lock().unwrap().insert(id, ctx.history.ms() + TTL_MS);
            }
        });
    }
    world.advance(2800);
    world.machine(leader).crash(Crash::Kill);
    let deadlines = deadlines.lock().unwrap().clone();
    assert!(deadlines.len() > 50, "{} were renewed", deadlines.len());

    let survivor = (leader + 1) % MEMBERS;
    let mut expired: BTreeMap<i64, u64> = BTreeMap::new();
    while expired.len() < deadlines.len() {
        world.advance(20);
        let (live, now) = (live_leases(&mut world, survivor), world.ctx().history.ms());
        let missing = deadlines.keys().filter(|id| !live.contains(id));
        for id in missing {
            expired.entry(*id).or_insert(now);
        }
    }
    let early = deadlines.iter().map(|(id, until)| (until.saturating_sub(expired[id]), id));
    let (ms, id) = early.max().unwrap();
    assert_eq!(ms, 0, "lease {id} expired {ms} ms early");
}

/// Failpoints are process-wide, so run this test alone.
#[test]
#[ignore = "sets a process-wide failpoint"]
#[should_panic = "ms early"]
fn detects_unreplicated_renewal() {
    fail::cfg("renewed-untold", "return").unwrap();
    renewed_lease_keeps_ttl_across_leader_change();
}

/// Each new leader resumes a lease from its last checkpoint. If checkpoints are too rare, a 10 s
/// lease never expires while leaders restart every 4 s. A lease that is not renewed must be
/// checkpointed after a tenth of its TTL, and after 30 s at most.
#[test]
fn lease_expires_despite_repeated_leader_failures() {
    for seed in 1..=3 {
        let (mut world, leader) = start_cluster(seed);
        let ctx = world.ctx();
        let granted = world.ctx().history.ms();
        world.block_on(async move { grant(&ctx, leader, 1).await });
        loop {
            // Less than half the TTL.
            world.advance(1700);
            let leader = world.wait_for_leader();
            if live_leases(&mut world, leader).is_empty() {
                break;
            }
            let age = world.ctx().history.ms() - granted;
            assert!(age < TTL_MS * 4, "seed {seed}: TTL is {TTL_MS} ms, still alive at {age}");
            world.machine(leader).crash(Crash::Kill);
            world.advance(200);
            world.start_member(leader);
        }
    }
}

/// Leases cannot be renewed without a quorum, so the outage must not expire them.
#[test]
fn lease_survives_quorum_loss() {
    for seed in 1..=6 {
        let (mut world, leader) = start_cluster(seed);
        let ctx = world.ctx();
        world.block_on(async move { grant(&ctx, leader, 1).await });
        let pairs = (0..MEMBERS).flat_map(|from| (0..MEMBERS).map(move |to| (from, to)));
        let links: Vec<_> = pairs.filter(|(from, to)| from != to).collect();
        world.block(&links, true);
        world.advance(TTL_MS + 1000);
        world.block(&links, false);
        let ctx = world.ctx();
        let renewed = async move { try_renew(&ctx, leader, 1).await };
        assert!(world.block_on(renewed), "seed {seed}");
    }
}
