//! Tests of lease renewal while apply or fsync stalls for longer than the TTL.

use std::time::Duration;

use etcd_client::{Client, ConnectOptions, PutOptions};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use testkit::{
    machine::skip,
    members::{Cluster, Setup},
    wait::DEADLINE,
};

const TTL_SECS: i64 = 4;

const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);

/// Starts 3 members that permanently stall apply on a put of `stall-apply`, and log syncs on a put
/// of `stall-sync`. Returns `None` without failpoints.
async fn stalling() -> Option<Cluster> {
    let mut setup = Setup::new(3);
    setup.environment.push(("FAILPOINTS".into(), "apply-stalled=pause;sync-stalled=pause".into()));
    let cluster = setup.start().await;
    if !cluster.startup_log(0).await.contains("failpoint enabled") {
        skip("the server under test has no failpoints");
        return None;
    }
    Some(cluster)
}

/// Like `stalling`, but only member 0 stalls, and `leader` is made the leader.
pub(super) async fn one_stalling(leader: usize) -> Option<Cluster> {
    let mut cluster = stalling().await?;
    cluster.set_environment(&[]);
    for i in [1, 2] {
        cluster.stop(i).await;
        cluster.restart(&[i]).await.unwrap();
    }
    let id = cluster.client(leader).await.status().await.unwrap().header().unwrap().member_id();
    cluster.client(cluster.leader().await).await.move_leader(id).await.unwrap();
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

/// Grants a lease with a key, puts `trigger`, and renews the lease for twice its TTL. Returns
/// whether that put was acknowledged.
async fn renew_during_stall(mut client: Client, trigger: &'static str, pause: Duration) -> bool {
    let mut staller = client.clone();
    let id = client.lease_grant(TTL_SECS, None).await.unwrap().id();
    client.put(format!("held/{id}"), "", Some(PutOptions::new().with_lease(id))).await.unwrap();
    let (mut keeper, mut responses) = client.lease_keep_alive(id).await.unwrap();
    let stall = tokio::spawn(async move {
        // Let all concurrent callers obtain their leases first.
        sleep(Duration::from_secs(2)).await;
        staller.put(trigger, "", None).await.is_ok()
    });
    let deadline = Instant::now() + Duration::from_secs(2 + 2 * TTL_SECS.unsigned_abs());
    while Instant::now() < deadline {
        sleep(pause).await;
        keeper.keep_alive().await.unwrap();
        let resp = timeout(DEADLINE, responses.message()).await.expect("timed out");
        assert_eq!(resp.unwrap().unwrap().ttl(), TTL_SECS);
    }
    stall.await.unwrap()
}

async fn renew_on_all(cluster: &Cluster, trigger: &'static str) {
    let renewal = (0..3).map(async |i| {
        let renewal = renew_during_stall(cluster.client(i).await, trigger, RENEWAL_INTERVAL);
        assert!(!Box::pin(renewal).await, "member {i} has not stalled");
    });
    futures::future::join_all(renewal).await;
}

/// If renewals wait for apply while lease timers run, deleting 600,000 keys expires other clients'
/// leases. The leader instead reads unapplied revocations from its log.
#[tokio::test]
async fn renews_during_apply_stall_under_load() {
    let Some(cluster) = stalling().await else { return };
    let _writer = spawn_writer(cluster.client(cluster.leader().await).await);
    renew_on_all(&cluster, "stall-apply").await;
}

#[tokio::test]
async fn renews_during_cluster_wide_fsync_stall() {
    let Some(cluster) = stalling().await else { return };
    renew_on_all(&cluster, "stall-sync").await;
}

/// openraft responds to a heartbeat only after earlier entries are synced, so with 7 s syncs a
/// follower would report no leader and its clients' leases would expire. The follower therefore
/// responds after a tenth of the election timeout.
#[tokio::test]
async fn renews_on_follower_with_stalled_fsync() {
    let Some(mut cluster) = Box::pin(one_stalling(1)).await else { return };
    let renewal = renew_during_stall(cluster.client(0).await, "stall-sync", RENEWAL_INTERVAL);
    assert!(Box::pin(renewal).await, "the other two are a quorum");

    // The stalled follower responds to heartbeats, but must not count towards a commit.
    cluster.kill(&[2]);
    cluster.client(1).await.put("unsynced", "", None).await.unwrap_err();
}

/// After half the TTL the leader writes a lease checkpoint, which the renewal must reset.
#[tokio::test]
async fn renews_after_checkpoint_with_auth() {
    let Some(cluster) = stalling().await else { return };
    let mut client = cluster.client(0).await;
    client.user_add("root", "secret", None).await.unwrap();
    client.user_grant_role("root", "root").await.unwrap();
    client.auth_enable().await.unwrap();
    let options = ConnectOptions::new().with_user("root", "secret");
    let root = Client::connect([cluster.endpoint(0)], Some(options)).await.unwrap();
    let renewal = renew_during_stall(root, "stall-apply", Duration::from_millis(2700));
    assert!(!Box::pin(renewal).await, "apply has not stalled");
}

#[tokio::test]
async fn stalled_leader_does_not_renew_revoked_lease() {
    let Some(cluster) = Box::pin(one_stalling(0)).await else { return };
    let (mut leader, mut follower) = (cluster.client(0).await, cluster.client(1).await);
    let live = leader.lease_grant(60, None).await.unwrap().id();
    let revoked = leader.lease_grant(60, None).await.unwrap().id();

    follower.put("stall-apply", "", None).await.unwrap();
    follower.lease_revoke(revoked).await.unwrap();
    let renewed = timeout(DEADLINE, follower.lease_keep_alive(revoked)).await;
    assert!(!matches!(renewed, Ok(Ok(_))), "the revoked lease was renewed");
    timeout(DEADLINE, follower.lease_keep_alive(live)).await.expect("timed out").unwrap();
}
