//! Runs with one lasting gray failure, and the liveness checker: the other two members are a
//! healthy quorum, so they must complete requests and expire leases within a bound. The history
//! checker runs too.

use std::time::Duration;

use orrery_proto::{
    command::command::Operation,
    etcdserverpb::{LeaseGrantRequest, RangeRequest},
};
use orrery_requests::Freshness;
use orrery_types::LeaseId;
use rand::RngExt;
use tokio::time::{sleep, timeout};

use super::{Action, FAULTS_FROM_MS, FAULTS_UNTIL_MS, Failure, Report, World, run_with};
use crate::{
    clients::{ClientContext, put},
    endpoint::{Reply, Request},
    machine::{Bug, MEMBERS, VOTERS},
    nemesis::gray_failure,
};

/// Time for the cluster to react to the fault: 8 election timeouts.
const REACTION: Duration = Duration::from_secs(2);

/// Time for a request from then on. It allows for one more leader change.
const REQUEST_BOUND: Duration = Duration::from_millis(1500);

/// Time for a lease with a TTL of 1 s to expire, with the same allowance.
const EXPIRY_BOUND: Duration = Duration::from_secs(3);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs one seed.
///
/// # Errors
/// Fails if the history or the liveness checker finds a violation.
pub(crate) fn run(seed: u64) -> Result<Report, Failure> {
    run_with(seed, (VOTERS, Bug::None), |world| {
        world.actions.clear();
        world.heartbeats = &[25];
        world.network.set_fail_rate(0.0);
        world.schedule(FAULTS_FROM_MS, Action::InjectGrayFailure);
    })
}

impl World {
    /// Degrades one member, usually the leader, until the faults stop.
    pub(super) fn inject_gray_failure(&mut self) {
        let Some(leader) = self.leader() else {
            return self.schedule(10, Action::InjectGrayFailure);
        };
        let victim = if self.rng.random_bool(0.7) { leader } else { (leader + 1) % MEMBERS };
        let fault = gray_failure(&mut self.rng, victim, FAULTS_UNTIL_MS - self.now);
        self.trace(format!("{fault:?}"));
        self.inject(fault);
        self.coverage.gray_failures += 1;
        for member in (0..MEMBERS).filter(|member| *member != victim) {
            self.spawn(check_requests(self.ctx(), member));
            self.spawn(check_lease(self.ctx(), member));
        }
    }
}

async fn check_requests(ctx: ClientContext, member: usize) {
    sleep(REACTION).await;
    while ctx.history.ms() + (REQUEST_BOUND.as_millis() as u64) < FAULTS_UNTIL_MS {
        let write = Operation::Put(put("live", format!("{member}-{}", ctx.history.ms()), 0));
        let write = async { ctx.write(member, write).await.is_ok() };
        require(member, "complete a write", REQUEST_BOUND, write).await;
        let key = RangeRequest { key: "live".into(), ..RangeRequest::default() };
        let read = async { ctx.read(member, key, Freshness::Linearizable).await.is_some() };
        require(member, "complete a read", REQUEST_BOUND, read).await;
        sleep(POLL_INTERVAL).await;
    }
}

async fn check_lease(ctx: ClientContext, member: usize) {
    sleep(REACTION).await;
    let id = 1_000_000 + member as i64;
    let lease = LeaseId::from_wire(id).unwrap();
    let succeeds = async |request| ctx.call(member, request).await.is_ok();
    let grant = Request::Grant(LeaseGrantRequest { id, ttl: 1 });
    require(member, "grant a lease", REQUEST_BOUND, succeeds(grant)).await;
    require(member, "renew a lease", REQUEST_BOUND, succeeds(Request::KeepAlive(lease))).await;
    let expired = async {
        let ask = || ctx.call(member, Request::TimeToLive(lease));
        while !matches!(ask().await, Ok(Reply::TimeToLive(false))) {
            sleep(POLL_INTERVAL).await;
        }
        true
    };
    require(member, "expire a lease", EXPIRY_BOUND, expired).await;
}

/// Panics, which fails the run, unless `step` succeeds in time.
async fn require(member: usize, what: &str, bound: Duration, step: impl Future<Output = bool>) {
    let is_done = timeout(bound, step).await == Ok(true);
    assert!(is_done, "liveness: m{} did not {what} within {bound:?}", member + 1);
}
