//! Tests that leases can be renewed while apply or fsync stalls. The simulation checks that they
//! then outlive their TTL.

use std::time::Duration;

use etcd_client::{Client, ConnectOptions, LeaseKeepAliveStream, LeaseKeeper, PutOptions};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use orrery_testkit::{
    http,
    machine::skip,
    members::{Cluster, Setup},
    wait::{DEADLINE, expect, until},
};

const TTL_SECS: i64 = 600;

/// Renewals go on until the member has stalled for this long, and has thus had time to react.
const STALL_SECS: f64 = 5.0;

/// The key whose put starts a stall, and the metric of its duration.
type Stall = (&'static str, &'static str);

const APPLY: Stall = ("stall-apply", "orrery_apply_stall_seconds");
const SYNC: Stall = ("stall-sync", "orrery_log_stall_seconds");

/// Starts members that permanently stall apply on a put of `stall-apply`, and log syncs on a put of
/// `stall-sync`. Returns `None` without failpoints.
async fn stalling(mut setup: Setup) -> Option<Cluster> {
    setup.environment.push(("FAILPOINTS".into(), "apply-stalled=pause;sync-stalled=pause".into()));
    let cluster = setup.start().await;
    if !cluster.startup_log(0).await.contains("failpoint enabled") {
        skip("the server under test has no failpoints");
        return None;
    }
    Some(cluster)
}

/// No other member could take over once all have stalled, so the leader must stay.
async fn all_stalling() -> Option<Cluster> {
    stalling(Setup::new(3).with_stable_leader()).await
}

/// Like `stalling`, but only member 0 stalls, and `leader` is made the leader.
pub(super) async fn one_stalling(leader: usize) -> Option<Cluster> {
    let mut cluster = stalling(Setup::new(3)).await?;
    cluster.set_environment(&[]);
    for i in [1, 2] {
        cluster.stop(i).await;
        cluster.restart(&[i]).await.unwrap();
    }
    let id = cluster.client(leader).await.status().await.unwrap().header().unwrap().member_id();
    let transfer = async || cluster.client(cluster.leader().await).await.move_leader(id).await;
    until("the leadership transfer", transfer).await;
    Some(cluster)
}

/// Puts a key every 4 ms without awaiting responses, until the handle is dropped.
fn spawn_writer(writer: Client) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(tokio::spawn(async move {
        loop {
            let mut writer = writer.clone();
            tokio::spawn(async move { writer.put("other", "", None).await });
            sleep(Duration::from_millis(4)).await;
        }
    }))
}

/// A lease with a key, and the stream that renews it on one member.
struct Holder {
    member: usize,
    keeper: LeaseKeeper,
    responses: LeaseKeepAliveStream,
}

impl Holder {
    async fn new(member: usize, mut client: Client) -> Holder {
        let id = client.lease_grant(TTL_SECS, None).await.unwrap().id();
        client.put(format!("held/{id}"), "", Some(PutOptions::new().with_lease(id))).await.unwrap();
        let (keeper, responses) = client.lease_keep_alive(id).await.unwrap();
        Holder { member, keeper, responses }
    }

    /// Checks that every renewal succeeds until the member has stalled for [`STALL_SECS`].
    async fn renew_during(mut self, cluster: &Cluster, (_, metric): Stall) {
        until("a long stall", async || {
            let seconds = http::metric(cluster.client_address(self.member), metric).await;
            self.keeper.keep_alive().await.unwrap();
            assert_eq!(self.responses.message().await.unwrap().unwrap().ttl(), TTL_SECS);
            expect(seconds >= STALL_SECS, format!("{seconds} s"))
        })
        .await;
    }
}

/// Stalls all members by a put of `client`, and renews the leases meanwhile.
async fn renew_while_all_stall(
    cluster: &Cluster,
    mut client: Client,
    holders: Vec<Holder>,
    stall: Stall,
) {
    let put = tokio::spawn(async move { client.put(stall.0, "", None).await });
    let renewals = holders.into_iter().map(|holder| holder.renew_during(cluster, stall));
    futures::future::join_all(renewals).await;
    assert!(!put.is_finished() || put.await.unwrap().is_err(), "the put was acknowledged");
}

async fn renew_on_all(cluster: &Cluster, stall: Stall) {
    let holders = (0..3).map(async |i| Holder::new(i, cluster.client(i).await).await);
    let holders = futures::future::join_all(holders).await;
    renew_while_all_stall(cluster, cluster.client(0).await, holders, stall).await;
}

/// If renewals wait for apply while lease timers run, deleting 600,000 keys expires other clients'
/// leases. The leader instead reads unapplied revocations from its log.
#[tokio::test]
async fn renews_during_apply_stall_under_load() {
    let Some(cluster) = all_stalling().await else { return };
    let _writer = spawn_writer(cluster.client(cluster.leader().await).await);
    renew_on_all(&cluster, APPLY).await;
}

#[tokio::test]
async fn renews_during_cluster_wide_fsync_stall() {
    let Some(cluster) = all_stalling().await else { return };
    renew_on_all(&cluster, SYNC).await;
}

/// openraft responds to a heartbeat only after earlier entries are synced, so with 7 s syncs a
/// follower would report no leader and its clients' leases would expire. The follower therefore
/// responds after a tenth of the election timeout.
#[tokio::test]
async fn renews_on_follower_with_stalled_fsync() {
    let Some(mut cluster) = Box::pin(one_stalling(1)).await else { return };
    let holder = Holder::new(0, cluster.client(0).await).await;
    cluster.client(0).await.put(SYNC.0, "", None).await.expect("the other two are a quorum");
    holder.renew_during(&cluster, SYNC).await;

    // The stalled follower responds to heartbeats, but must not count towards a commit.
    cluster.kill(&[2]);
    cluster.client(1).await.put("unsynced", "", None).await.unwrap_err();
}

/// The permission check of a renewal must not wait for apply either.
#[tokio::test]
async fn renews_during_apply_stall_with_auth() {
    let Some(cluster) = all_stalling().await else { return };
    let mut client = cluster.client(0).await;
    client.user_add("root", "secret", None).await.unwrap();
    client.user_grant_role("root", "root").await.unwrap();
    client.auth_enable().await.unwrap();
    let options = ConnectOptions::new().with_user("root", "secret");
    let root = Client::connect([cluster.endpoint(0)], Some(options)).await.unwrap();
    let holder = Holder::new(0, root.clone()).await;
    renew_while_all_stall(&cluster, root, vec![holder], APPLY).await;
}

#[tokio::test]
async fn stalled_leader_does_not_renew_revoked_lease() {
    let Some(cluster) = Box::pin(one_stalling(0)).await else { return };
    let (mut leader, mut follower) = (cluster.client(0).await, cluster.client(1).await);
    let live = leader.lease_grant(TTL_SECS, None).await.unwrap().id();
    let revoked = leader.lease_grant(TTL_SECS, None).await.unwrap().id();

    follower.put("stall-apply", "", None).await.unwrap();
    follower.lease_revoke(revoked).await.unwrap();
    let renewed = timeout(DEADLINE, follower.lease_keep_alive(revoked)).await;
    assert!(!matches!(renewed, Ok(Ok(_))), "the revoked lease was renewed");
    timeout(DEADLINE, follower.lease_keep_alive(live)).await.expect("timed out").unwrap();
}
