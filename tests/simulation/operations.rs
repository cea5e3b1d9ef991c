//! Operators' changes and background jobs, where the claim is about time or that nothing happens.

use std::time::Duration;

use orrery_member::AdvertisedUrls;
use orrery_proto::{
    Format,
    command::command::Operation,
    etcdserverpb::PutRequest,
    region::{Location, RegionsConfigureRequest},
};
use orrery_state_machine::Rejection;
use tokio::time::sleep;

use super::{
    clients::put,
    endpoint::{CallError, Reply, Request},
    history::{History, Outcome},
    machine::{Bug, Crash, MEMBERS, VOTERS, host, id},
    world::World,
};

/// Starts a cluster after `configure` has prepared it.
fn cluster(configure: impl FnOnce(&mut World)) -> World {
    let mut world = World::new(1, VOTERS, Bug::None, History::default());
    world.set_fixed_latency(2);
    configure(&mut world);
    world.start();
    world.wait_for_leader();
    world.advance(1000);
    world
}

fn call(world: &mut World, member: usize, request: Request) -> Result<Reply, CallError> {
    let ctx = world.ctx();
    world.block_on(async move { ctx.call(member, request).await })
}

/// Cancels `request` at the given pending poll. Returns false if it has succeeded before.
fn cancel(world: &mut World, polls: u32, request: Request) -> bool {
    match call(world, 0, Request::Cancelled(polls, Box::new(request))) {
        Ok(_) => false,
        Err(CallError::Cancelled) => true,
        Err(error) => panic!("poll {polls}: {error:?}"),
    }
}

/// Returns the write region, by a change that has no effect.
fn write_region(world: &mut World) -> String {
    match call(world, 0, Request::ConfigureRegions(RegionsConfigureRequest::default())) {
        Ok(Reply::Regions(account)) => account.locations[0].location_name.clone(),
        other => panic!("{other:?}"),
    }
}

/// A failover transfers leadership, and then changes the policy.
#[test]
fn cancelled_failover_keeps_leader_and_policy_consistent() {
    let mut world = cluster(|world| (0..MEMBERS).for_each(|i| world.machine(i).region = host(i)));
    let location =
        |i| Location { location_name: host(i), failover_priority: i as u32, offline: false };
    let locations = (0..MEMBERS).map(location).collect();
    // An automatic failover could also change the write region.
    let enable_automatic_failover = Some(false);
    let policy = RegionsConfigureRequest { locations, enable_automatic_failover, failback: None };
    call(&mut world, 0, Request::ConfigureRegions(policy)).unwrap();
    world.spawn_call(world.leader().unwrap(), Request::MoveLeader(id(0)));
    let mut completed = 0;
    for polls in 1.. {
        world.advance(1000);
        let from = world.leader().unwrap();
        assert_eq!(write_region(&mut world), host(from), "after poll {}", polls - 1);
        let to = (from + 1) % MEMBERS;
        if !cancel(&mut world, polls, Request::Failover(host(to))) {
            break;
        }
        // The policy alone would bring the leader back, so look for any moment of leadership.
        let has_led = (0..1000).any(|_| {
            world.advance(1);
            world.leader() == Some(to)
        });
        world.advance(200);
        assert_eq!(write_region(&mut world) == host(to), has_led, "poll {polls}");
        completed += u32::from(has_led);
    }
    assert!(completed > 0, "no cancelled failover was completed");
}

/// Setting the first rate limits takes two commands: a format upgrade, then the change itself.
#[test]
fn cancelled_rate_limit_change_completes() {
    let budgets = r#"{"containers": [{"name": "EtcdData", "throughput": 400}]}"#;
    let set = Request::SetBudgets(serde_json::from_str(budgets).unwrap());
    for polls in 1.. {
        let mut world = cluster(|world| world.set_versions(&[Format::RATE_LIMITS]));
        if !cancel(&mut world, polls, set.clone()) {
            return assert!(polls > 1, "the call was never cancelled");
        }
        world.advance(500);
        assert_eq!(world.machine(0).stored_format(), Format::RATE_LIMITS, "poll {polls}");
        // A first change is rejected once there are limits.
        let again = call(&mut world, 0, set.clone()).err();
        let changed = CallError::Error(Rejection::RateLimitsChanged.into());
        assert_eq!(again, Some(changed), "poll {polls}");
    }
}

#[test]
fn manual_peer_url_overrides_only_unchanged_flags() {
    let [own, manual] = [2380, 1].map(|port| format!("http://{}:{port}", host(2)));
    for (changed, expected) in [(false, &manual), (true, &own)] {
        let mut world = cluster(|_| ());
        call(&mut world, 0, Request::UpdateMember(id(2), manual.clone())).unwrap();
        // Enough entries for a flush, so that the member starts with the manual URL.
        for _ in 0..60 {
            call(&mut world, 0, Request::Put(put("a", String::new(), 0))).unwrap();
        }
        world.advance(500);
        world.machine(2).crash(Crash::Kill);
        let urls = vec![own.clone()];
        world.machine(2).advertised = AdvertisedUrls { urls, changed, ..Default::default() };
        world.start_member(2);
        world.advance(3000);
        let listed = world.machine(0).status().unwrap().peer_urls();
        assert!(listed.contains(expected), "changed flags: {changed}, {listed:?}");
    }
}

#[test]
fn alarm_is_not_disarmed_while_no_space_can_be_reclaimed() {
    let mut world = cluster(|world| {
        for member in 0..MEMBERS {
            let settings = &mut world.machine(member).settings;
            (settings.quota_backend_bytes, settings.auto_disarm_nospace) = (1_000_000, true);
        }
    });
    let write = PutRequest { value: vec![b'b'; 20_000].into(), ..put("a", String::new(), 0) };
    let refusal = (0..100).find_map(|_| call(&mut world, 0, Request::Put(write.clone())).err());
    assert_eq!(refusal, Some(CallError::Error(Rejection::NoSpace.into())));
    for ms in 0..3000 {
        let alarms = world.machine(0).status().unwrap().alarms();
        assert!(alarms.iter().any(|alarm| alarm.member == id(0)), "disarmed after {ms} ms");
        world.advance(1);
    }
}

/// The longest timing that a member requests wins, and the others restart Raft to adopt it.
#[test]
fn timing_change_times_out_no_write() {
    let mut world = cluster(|world| world.set_heartbeats(&[25]));
    let leader = world.wait_for_leader();
    let (writers, restarted) = ([leader, (leader + 1) % MEMBERS], (leader + 2) % MEMBERS);
    for heartbeats in [&[60], &[25]] {
        world.machine(restarted).crash(Crash::Kill);
        world.set_heartbeats(heartbeats);
        world.start_member(restarted);
        for count in 0..200 {
            let ctx = world.ctx();
            world.spawn(async move {
                sleep(Duration::from_millis(count * 25)).await;
                let member = writers[count as usize % 2];
                drop(ctx.write(member, Operation::Put(put("a", "x".to_owned(), 0))).await);
            });
        }
        world.advance(6000);
        for member in writers {
            let heartbeat = world.machine(member).timing().unwrap().heartbeat;
            assert_eq!(heartbeat, Duration::from_millis(heartbeats[0]));
        }
    }
    let history = world.ctx().history;
    let writes = &history.lock().writes;
    assert_eq!(writes.iter().filter(|w| matches!(w.outcome, Outcome::Ok(..))).count(), 400);
}
