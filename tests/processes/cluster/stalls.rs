//! Leases while applying stalls for longer than they live.

use std::time::Duration;

use etcd_client::{Client, ConnectOptions, PutOptions};
use tokio::time::{Instant, sleep, timeout};

use testkit::{
    machine::announce,
    members::{Cluster, Setup},
};

const TTL_SECS: i64 = 4;

/// Far less than the stall, which lasts until the member is killed.
const ANSWER_MAX: Duration = Duration::from_secs(3);

/// Three members that stop applying for good at a put of `stall-apply`. `None` if they can't.
async fn stalling() -> Option<Cluster> {
    let mut setup = Setup::new(3);
    setup.environment.push(("FAILPOINTS".into(), "apply-stalled=pause".into()));
    let cluster = setup.start().await;
    if !cluster.log(0).contains("broken on purpose") {
        announce("SKIPPED: the server under test has no failpoints");
        return None;
    }
    Some(cluster)
}

/// Grants a lease with a key, stalls applying, and renews the lease for twice its TTL.
async fn renew_during_stall(mut client: Client, mut staller: Client, pause: Duration) {
    let id = client.lease_grant(TTL_SECS, None).await.unwrap().id();
    client.put(format!("held/{id}"), "", Some(PutOptions::new().with_lease(id))).await.unwrap();
    let (mut keeper, mut answers) = client.lease_keep_alive(id).await.unwrap();
    let stall = tokio::spawn(async move {
        // All callers have their leases by then.
        sleep(Duration::from_secs(2)).await;
        staller.put("stall-apply", "", None).await
    });
    let end = Instant::now() + Duration::from_secs(2 + 2 * TTL_SECS.unsigned_abs());
    while Instant::now() < end {
        sleep(pause).await;
        keeper.keep_alive().await.unwrap();
        let answer = timeout(ANSWER_MAX, answers.message()).await.expect("no answer");
        assert_eq!(answer.unwrap().unwrap().ttl(), TTL_SECS);
    }
    assert!(stall.await.unwrap().is_err(), "applying has not stalled");
}

#[tokio::test]
async fn renewals_are_answered_at_every_member_and_beside_thousands_of_commits() {
    let Some(cluster) = stalling().await else { return };
    let writer = cluster.client(cluster.leader().await).await;
    let writing = tokio::spawn(async move {
        loop {
            let mut writer = writer.clone();
            tokio::spawn(async move { writer.put("other", "", None).await });
            sleep(Duration::from_millis(4)).await;
        }
    });
    let renewing = (0..3).map(async |at| {
        let client = cluster.client(at).await;
        Box::pin(renew_during_stall(client.clone(), client, Duration::from_millis(500))).await;
    });
    futures::future::join_all(renewing).await;
    writing.abort();
}

/// After half of the TTL the leader writes a checkpoint, which the renewal has to take back.
#[tokio::test]
async fn a_late_renewal_by_an_authenticated_user_is_answered() {
    let Some(cluster) = stalling().await else { return };
    let mut client = cluster.client(0).await;
    client.user_add("root", "secret", None).await.unwrap();
    client.user_grant_role("root", "root").await.unwrap();
    client.auth_enable().await.unwrap();
    let options = ConnectOptions::new().with_user("root", "secret");
    let root = Client::connect([cluster.endpoint(0)], Some(options)).await.unwrap();
    Box::pin(renew_during_stall(root.clone(), root, Duration::from_millis(2700))).await;
}

#[tokio::test]
async fn a_stalled_leader_does_not_renew_a_lease_that_a_follower_has_revoked() {
    let Some(mut cluster) = stalling().await else { return };
    cluster.set_environment(&[]);
    for at in [1, 2] {
        cluster.stop(at).await;
        cluster.restart(&[at]).await.unwrap();
    }
    let (mut leader, mut follower) = (cluster.client(0).await, cluster.client(1).await);
    let id = leader.status().await.unwrap().header().unwrap().member_id();
    cluster.client(cluster.leader().await).await.move_leader(id).await.unwrap();
    let kept = leader.lease_grant(60, None).await.unwrap().id();
    let revoked = leader.lease_grant(60, None).await.unwrap().id();

    follower.put("stall-apply", "", None).await.unwrap();
    follower.lease_revoke(revoked).await.unwrap();
    let renewed = timeout(ANSWER_MAX, follower.lease_keep_alive(revoked)).await;
    assert!(!matches!(renewed, Ok(Ok(_))), "the revoked lease was renewed");
    timeout(ANSWER_MAX, follower.lease_keep_alive(kept)).await.expect("no answer").unwrap();
}
