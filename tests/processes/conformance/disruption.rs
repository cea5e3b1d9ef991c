//! Fault injection between script exchanges: leader changes, compactions, restarts and snapshot
//! catch-up. None of them may change a response.

use std::time::Duration;

use orrery_proto::etcdserverpb::{
    CompactionRequest, LeaseGrantRequest, LeaseRevokeRequest, RangeRequest, kv_client::KvClient,
    lease_client::LeaseClient,
};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::time::sleep;
use tonic::{Code, transport::Channel};

use super::{request::Request, run::Hook, script::Exchange, server::Server};
use orrery_testkit::members::{Cluster, Setup};

/// On average, 1 in this many exchanges is preceded by a fault.
const ONE_IN: u32 = 20;

/// A member that misses more entries than this needs a snapshot; see [`Nemesis::setup`].
const ENTRIES_KEPT: usize = 5;

/// Exceeds the election timeout, after which a paused member counts as down. Peers would retain
/// their logs for a live member that lags.
const DOWN_WAIT: Duration = Duration::from_millis(1500);

/// Time for the peers to purge the missed entries. The leader retains entries that are in flight,
/// and dialling a paused member takes 5 s to fail.
const PURGE_WAIT: Duration = Duration::from_secs(6);

/// Leases granted and revoked while a member is paused. They add log entries without changing
/// visible state.
const LEASES_MISSED: i64 = 20;
const FIRST_LEASE: i64 = 0x7fff_0000;

/// Injects faults into a 3-member cluster. Requests go to member `target`.
pub(crate) struct Nemesis {
    pub cluster: Cluster,
    pub target: usize,
    rng: StdRng,
    pub stats: FaultStats,
}

/// Counts of injected faults.
#[derive(Debug, Default)]
pub(crate) struct FaultStats {
    pub leader_changes: usize,
    pub compactions: usize,
    pub restarts: usize,
    /// Times the target was paused until it fell behind.
    pub pauses: usize,
}

impl Nemesis {
    /// Returns a setup with short log retention.
    pub(crate) fn setup() -> Setup {
        let mut setup = Setup::new(3);
        setup.flags = vec![
            "--snapshot-count=10".to_owned(),
            format!("--snapshot-catchup-entries={ENTRIES_KEPT}"),
        ];
        setup
    }

    pub(crate) async fn new(cluster: Cluster, seed: u64) -> Nemesis {
        let target = (cluster.leader().await + 1) % 3;
        let (rng, stats) = (StdRng::seed_from_u64(seed), FaultStats::default());
        Nemesis { cluster, target, rng, stats }
    }

    /// Waits until the target has installed a snapshot.
    pub(crate) async fn wait_snapshot(&self) {
        self.cluster.wait_log(self.target, "installed a snapshot").await;
    }

    fn channel(&self, member: usize) -> Channel {
        let endpoint = Channel::from_shared(self.cluster.endpoint(member)).expect("valid URL");
        endpoint.connect_lazy()
    }

    async fn change_leader(&mut self) {
        let leader = self.cluster.leader().await;
        let mut client = self.cluster.client(leader).await;
        let next = (leader + self.rng.random_range(1..3)) % 3;
        let status = self.cluster.client(next).await.status().await.expect("member is running");
        let next = status.header().expect("a status has a header").member_id();
        // Leadership may have moved in the meantime.
        let moved = client.move_leader(next).await;
        self.stats.leader_changes += usize::from(moved.is_ok());
    }

    /// Compacts up to the start of the case, so that all its revisions stay readable.
    async fn compact(&mut self, server: &Server) {
        let compact = CompactionRequest { revision: server.fmt.base, physical: true };
        let result = KvClient::new(self.channel(self.target)).compact(compact).await;
        // Fails if that revision is already compacted.
        self.stats.compactions += usize::from(result.is_ok());
    }

    async fn restart(&mut self) {
        self.cluster.kill(&[self.target]);
        self.cluster.restart(&[self.target]).await.unwrap();
        self.stats.restarts += 1;
    }

    /// Pauses the target until it needs a snapshot to catch up.
    async fn fall_behind(&mut self) {
        if self.cluster.leader().await == self.target {
            return;
        }
        self.cluster.pause(&[self.target]);
        sleep(DOWN_WAIT).await;
        let mut leases = LeaseClient::new(self.channel((self.target + 1) % 3));
        for id in FIRST_LEASE..FIRST_LEASE + LEASES_MISSED {
            let granted = leases.lease_grant(LeaseGrantRequest { id, ttl: 600 }).await;
            granted.expect("two of three members are a quorum");
            leases.lease_revoke(LeaseRevokeRequest { id }).await.expect("lease exists");
        }
        sleep(PURGE_WAIT).await;
        self.cluster.resume(&[self.target]);
        self.stats.pauses += 1;
    }

    /// Waits until the target serves linearizable reads again.
    async fn settle(&self) {
        let mut client = KvClient::new(self.channel(self.target));
        let range = RangeRequest { key: vec![0].into(), count_only: true, ..Default::default() };
        while let Err(status) = client.range(range.clone()).await {
            assert_eq!(status.code(), Code::Unavailable, "{status}");
        }
    }
}

impl Hook for Nemesis {
    async fn before(&mut self, server: &mut Server, case: &[&Exchange], next: usize) {
        // A new leader extends leases, which would break timing-sensitive cases.
        let is_timed = case.iter().any(|exchange| matches!(exchange.request, Request::Sleep(_)));
        if is_timed || !self.rng.random_ratio(1, ONE_IN) {
            return;
        }
        let is_open = case[..next].iter().any(|exchange| is_open(&exchange.request));
        // As in etcd, a watcher that is catching up ignores progress requests.
        let uses_progress =
            case.iter().any(|exchange| matches!(exchange.request, Request::Progress { .. }));
        match self.rng.random_range(0..4) {
            0 => Box::pin(self.change_leader()).await,
            1 => self.compact(server).await,
            2 if !uses_progress => self.fall_behind().await,
            3 if !is_open => self.restart().await,
            _ => return,
        }
        self.settle().await;
    }
}

/// Returns true if the request leaves a stream or call open that a restart would close.
fn is_open(request: &Request) -> bool {
    match request {
        Request::Watch { .. } | Request::Observe(_) | Request::KeepAlive(_) => true,
        Request::Lock { task, .. } => task.is_some(),
        Request::Campaign { task, .. } => task.is_some(),
        _ => false,
    }
}
