//! What a client experiences while one member is degraded, with the default timing.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures::{FutureExt, future::join_all};
use orrery_proto::{
    etcdserverpb::{DeleteRangeRequest, RangeRequest},
    health::Condition,
};
use orrery_requests::{Freshness, Service};
use tokio::time::{Instant, sleep, timeout_at};

use super::{
    clients::ClientContext,
    endpoint::{CallError, Request},
    history::History,
    machine::{Bug, Crash, Disks, MEMBERS, VOTERS},
    nemesis::{Fault, links_of},
    world::World,
};

/// Longer than any test.
const FOREVER_MS: u64 = 1_000_000;

/// Writes that a member may have sent before it notices its fault.
const IN_FLIGHT_MAX: usize = 3;

/// A client that balances and retries like etcd's Go client.
#[derive(Clone)]
struct Client {
    ctx: ClientContext,
    endpoints: Vec<usize>,
    attempts: Arc<AtomicUsize>,
}

impl Client {
    fn new(world: &World, endpoints: &[usize]) -> Client {
        Client { ctx: world.ctx(), endpoints: endpoints.to_vec(), attempts: Arc::default() }
    }

    fn attempts(&self) -> usize {
        self.attempts.load(Ordering::Relaxed)
    }

    /// Returns whether the call succeeds.
    async fn call(self, request: Request, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        for _ in 0..100 {
            let turn = self.attempts.fetch_add(1, Ordering::Relaxed);
            let endpoint = &self.ctx.endpoints[self.endpoints[turn % self.endpoints.len()]];
            let left = deadline - Instant::now();
            let call = endpoint.call(Request::Redirectable(Some(left), Box::new(request.clone())));
            match timeout_at(deadline, call).await {
                Ok(Err(CallError::Error(
                    orrery_requests::Error::Redirected | orrery_requests::Error::NotProposed,
                ))) => {
                    sleep(Duration::from_millis(25)).await;
                }
                result => return matches!(result, Ok(Ok(_))),
            }
        }
        false
    }

    /// Sends 25 writes and 25 reads per second, and returns how many fail.
    fn load(&self, seconds: u64) -> impl Future<Output = usize> + Send + use<> {
        let calls = (0..seconds * 50).map(|i| {
            let request = if i % 2 == 0 { write() } else { read(Freshness::Linearizable) };
            let call = self.clone().call(request, Duration::from_secs(5));
            async move {
                sleep(Duration::from_millis(i * 20)).await;
                call.await
            }
        });
        let calls = join_all(calls.collect::<Vec<_>>());
        async { calls.await.into_iter().filter(|is_ok| !is_ok).count() }
    }
}

/// Returns a write that is never applied inline, so that it depends on the data disk.
fn write() -> Request {
    Request::Delete(DeleteRangeRequest { key: "a".into(), range_end: "b".into(), prev_kv: false })
}

fn read(freshness: Freshness) -> Request {
    Request::Range(RangeRequest { key: "a".into(), ..RangeRequest::default() }, freshness)
}

/// Returns a healthy cluster that has just served requests, and its leader.
fn cluster(heartbeats: &'static [u64]) -> (World, usize) {
    let mut world = World::new(1, VOTERS, Bug::None, History::default());
    world.keep_log();
    world.set_heartbeats(heartbeats);
    world.set_fixed_latency(1);
    world.start();
    world.wait_for_leader();
    world.advance(1000);
    assert_eq!(world.block_on(Client::new(&world, &[0, 1, 2]).load(1)), 0);
    let leader = world.leader().unwrap();
    (world, leader)
}

fn condition(world: &mut World, member: usize) -> Condition {
    world.machine(member).health().unwrap().condition
}

fn term(world: &mut World, member: usize) -> u64 {
    world.machine(member).leadership().unwrap().0
}

fn next(member: usize) -> usize {
    (member + 1) % MEMBERS
}

fn hang(disks: Disks) -> impl Fn(usize) -> Fault {
    move |member| Fault::SlowDisk { member, disks, latency_ms: FOREVER_MS, for_ms: FOREVER_MS }
}

fn isolate(member: usize) -> Fault {
    Fault::Partition { links: links_of(member), for_ms: FOREVER_MS }
}

/// Degrades the leader, and in a second run a follower.
#[track_caller]
fn check(heartbeats: &'static [u64], fault: impl Fn(usize) -> Fault, expected: Condition) {
    for is_leader in [true, false] {
        let (mut world, leader) = cluster(heartbeats);
        let victim = if is_leader { leader } else { next(leader) };
        let expected_term = term(&mut world, leader) + u64::from(is_leader);
        world.inject(fault(victim));
        let (tx, failed) = tokio::sync::oneshot::channel();
        let load = Client::new(&world, &[0, 1, 2]).load(4);
        world.spawn(async move { tx.send(load.await).unwrap() });
        world.advance(2000);
        assert_eq!(condition(&mut world, victim), expected, "leader: {is_leader}");
        assert_eq!(term(&mut world, next(victim)), expected_term, "leader: {is_leader}");
        let failed = world.block_on(failed).unwrap();
        assert!(failed <= IN_FLIGHT_MAX, "{failed} of 200 failed; leader: {is_leader}");
        check_local_read_and_recovery(&mut world, victim, expected_term);
    }
}

/// Checks that `victim` serves a serializable read, and recovers without an election.
#[track_caller]
fn check_local_read_and_recovery(world: &mut World, victim: usize, expected_term: u64) {
    let local = Client::new(world, &[victim]);
    assert!(world.block_on(local.clone().call(read(Freshness::Any), Duration::from_secs(1))));
    assert_eq!(local.attempts(), 1, "a serializable read was redirected");

    world.stop_faults();
    world.advance(4000);
    assert_eq!(condition(world, victim), Condition::Healthy);
    assert_eq!(term(world, victim), expected_term);
}

#[test]
fn isolated_member_fails_only_writes_in_flight() {
    check(&[100], isolate, Condition::Isolated);
}

#[test]
fn leader_with_a_hung_log_serves_its_clients_until_it_needs_a_restart() {
    let (mut world, leader) = cluster(&[100]);
    let before = term(&mut world, leader);
    world.inject(hang(Disks::Log)(leader));
    assert_eq!(world.block_on(Client::new(&world, &[leader]).load(5)), 0);
    assert_eq!(condition(&mut world, leader), Condition::LogStalled);
    world.advance(14_000);
    assert_eq!(term(&mut world, next(leader)), before);
    assert_eq!(world.block_on(Client::new(&world, &[0, 1, 2]).load(4)), 0);
    assert_eq!(term(&mut world, next(leader)), before + 1);
    check_local_read_and_recovery(&mut world, leader, before + 1);
}

#[test]
fn follower_with_a_hung_log_fails_no_request() {
    let (mut world, leader) = cluster(&[100]);
    let before = term(&mut world, leader);
    world.inject(hang(Disks::Log)(next(leader)));
    assert_eq!(world.block_on(Client::new(&world, &[0, 1, 2]).load(4)), 0);
    assert_eq!(condition(&mut world, next(leader)), Condition::LogStalled);
    check_local_read_and_recovery(&mut world, next(leader), before);
}

/// Each acknowledgement takes longer than the idle timeout of a replication stream.
#[test]
fn follower_with_a_slow_log_completes_the_quorum() {
    let (mut world, leader) = cluster(&[100]);
    let member = next(leader);
    world.machine(next(member)).crash(Crash::Kill);
    world.advance(3000);
    world.inject(Fault::SlowDisk {
        member,
        disks: Disks::Log,
        latency_ms: 1300,
        for_ms: FOREVER_MS,
    });
    assert_eq!(world.block_on(Client::new(&world, &[leader]).load(8)), 0);
}

#[test]
fn hung_data_disk_fails_only_writes_in_flight() {
    check(&[100], hang(Disks::Data), Condition::ApplyStalled);
}

#[test]
fn long_election_timeout_does_not_delay_reaction_to_hung_disk() {
    check(&[500], hang(Disks::Both), Condition::LogStalled);
}

#[test]
fn equally_slow_disks_cause_no_transfer_and_no_redirection() {
    for disks in [Disks::Log, Disks::Data] {
        let (mut world, leader) = cluster(&[100]);
        let before = term(&mut world, leader);
        for member in 0..MEMBERS {
            let latency_ms = if member == leader { 1500 } else { 1100 };
            world.inject(Fault::SlowDisk { member, disks, latency_ms, for_ms: FOREVER_MS });
        }
        let load = Client::new(&world, &[0, 1, 2]).load(6);
        world.spawn(async { _ = load.await });
        for _ in 0..600 {
            world.advance(10);
            for member in 0..MEMBERS {
                let state = world.machine(member).health().unwrap();
                assert_ne!(state.service, Service::Redirect, "{disks:?}: {state:?}");
            }
        }
        assert_eq!(term(&mut world, leader), before, "{disks:?}");
    }
}

/// A transfer would end the reads and lease renewals that still work.
#[test]
fn stalled_leader_stays_without_a_quorum_of_working_disks() {
    let (mut world, leader) = cluster(&[100]);
    world.inject(hang(Disks::Log)(leader));
    world.inject(hang(Disks::Log)(next(leader)));
    let client = Client::new(&world, &[leader]);
    assert!(!world.block_on(client.clone().call(write(), Duration::from_secs(3))));
    assert_eq!(condition(&mut world, leader), Condition::LogStalled);
    assert!(world.block_on(client.call(read(Freshness::Linearizable), Duration::from_secs(1))));
}

/// Its successor would need its vote, which takes longer than an election.
#[test]
fn leader_with_a_slow_log_stays_while_a_member_is_down() {
    let (mut world, member) = cluster(&[100]);
    let before = term(&mut world, member);
    world.machine(next(member)).crash(Crash::Kill);
    world.advance(3000);
    world.inject(Fault::SlowDisk {
        member,
        disks: Disks::Log,
        latency_ms: 1300,
        for_ms: FOREVER_MS,
    });
    assert_eq!(world.block_on(Client::new(&world, &[member]).load(8)), 0);
    assert_eq!(term(&mut world, member), before);
}

#[test]
fn leadership_moves_to_the_member_that_reaches_all() {
    let (mut world, leader) = cluster(&[100]);
    let follower = next(leader);
    let before = term(&mut world, leader);
    world.block(&[(leader, follower), (follower, leader)], true);
    world.advance(5000);
    assert_eq!(world.leader(), Some(next(follower)));
    assert_eq!(world.block_on(Client::new(&world, &[follower]).load(5)), 0);
    assert_eq!(term(&mut world, follower), before + 1);
}

/// Each outage is far shorter than the election timeout.
#[test]
fn flapping_links_move_leadership_only_if_they_are_the_leaders() {
    for is_leader in [true, false] {
        let (mut world, leader) = cluster(&[500]);
        let victim = if is_leader { leader } else { next(leader) };
        let expected_term = term(&mut world, leader) + u64::from(is_leader);
        let load = Client::new(&world, &[0, 1, 2]).load(16);
        world.spawn(async { _ = load.await });
        for _ in 0..4 {
            world.set_member_latency(victim, 800);
            world.advance(800);
            world.set_member_latency(victim, 1);
            world.advance(3000);
        }
        assert_ne!(world.leader(), Some(victim));
        assert_eq!(term(&mut world, victim), expected_term, "leader: {is_leader}");
    }
}

#[test]
fn election_redirects_nobody() {
    let (mut world, leader) = cluster(&[100]);
    world.inject(isolate(leader));
    let client = Client::new(&world, &[next(leader)]);
    assert_eq!(world.block_on(client.load(2)), 0);
    assert_eq!(client.attempts(), 100);
}

#[test]
fn held_write_fails_once_the_member_stops() {
    let (mut world, leader) = cluster(&[100]);
    let member = next(leader);
    world.machine(next(member)).crash(Crash::Kill);
    world.inject(isolate(leader));
    let is_held = (0..3000).any(|_| {
        world.advance(1);
        world.machine(member).health().unwrap().service == Service::Hold
    });
    assert!(is_held);
    let endpoint = world.ctx().endpoints[member].clone();
    let mut call = Box::pin(endpoint.call(Request::Redirectable(None, Box::new(write()))));
    for _ in 0..5 {
        assert!(call.as_mut().now_or_never().is_none(), "the write was not held");
        world.advance(1);
    }
    world.machine(member).stop();
    let error = call.now_or_never().and_then(Result::err);
    assert_eq!(error, Some(CallError::Error(orrery_requests::Error::Stopped)));
}

/// 100 short delays would take about 7 s.
#[test]
fn client_with_one_endpoint_outlasts_a_long_fault() {
    let (mut world, leader) = cluster(&[100]);
    world.inject(Fault::Partition { links: links_of(next(leader)), for_ms: 15_000 });
    world.advance(2000);
    let client = Client::new(&world, &[next(leader)]);
    assert!(world.block_on(client.clone().call(write(), Duration::from_secs(30))));
    assert!(client.attempts() > 16, "the call was not redirected");
}

#[test]
fn member_with_a_slow_disk_serves_clients_that_have_no_other_endpoint() {
    let (mut world, leader) = cluster(&[100]);
    let member = next(leader);
    world.inject(Fault::SlowDisk {
        member,
        disks: Disks::Data,
        latency_ms: 700,
        for_ms: FOREVER_MS,
    });
    let load = Client::new(&world, &[leader]).load(10);
    world.spawn(async { _ = load.await });
    world.advance(3000);
    let client = Client::new(&world, &[member]);
    assert!(world.block_on(client.clone().call(write(), Duration::from_secs(5))));
    assert_eq!(client.attempts(), 17);
    assert_eq!(world.machine(member).health().unwrap().service, Service::Redirect);
}

#[test]
fn restarted_member_is_not_healthy_before_it_has_caught_up() {
    let (mut world, leader) = cluster(&[100]);
    let victim = next(leader);
    world.machine(victim).crash(Crash::Kill);
    world.inject(isolate(victim));
    world.start_member(victim);
    assert_eq!(world.block_on(Client::new(&world, &[0, 1, 2]).load(2)), 0);
    assert_eq!(condition(&mut world, victim), Condition::Starting);
    let committed = world.machine(leader).applied();
    world.stop_faults();
    let is_healthy = (0..5000).any(|_| {
        world.advance(1);
        condition(&mut world, victim) == Condition::Healthy
    });
    assert!(is_healthy && world.machine(victim).applied() >= committed);
}

#[test]
fn slow_follower_does_not_lengthen_the_election_timeout() {
    let (mut world, leader) = cluster(&[]);
    let before = world.machine(leader).timing();
    world.set_member_latency(next(leader), 300);
    world.advance(20_000);
    assert_eq!(world.machine(leader).timing(), before);
    // Once a quorum needs that follower, the timeout must allow for it.
    world.machine(next(next(leader))).crash(Crash::Kill);
    world.advance(30_000);
    assert!(world.machine(leader).timing().unwrap().election > before.unwrap().election);
    assert!(world.leader().is_some());
    // It stays raised while that voter is slow, or it would alternate with the leader.
    let election = |world: &mut World| world.machine(leader).timing().unwrap().election;
    let raised = election(&mut world);
    world.start_member(next(next(leader)));
    world.advance(30_000);
    assert_eq!(election(&mut world), raised);
    world.set_member_latency(next(leader), 1);
    world.advance(40_000);
    assert!(election(&mut world) < raised);
}
