//! Tests of calls that clients cancel while the call is waiting for other members.

use std::time::SystemTime;

use etcd_client::{AlarmAction, AlarmOptions, AlarmType, Client, GetOptions, LockOptions};

use orrery_fs::stall::{Stall, StallControl, SyncDelay};
use orrery_testkit::{
    http,
    members::{Cluster, Setup},
    wait::{DEADLINE, expect, until},
};

/// Returns the sum of all series of a member's metric.
async fn metric(cluster: &Cluster, member: usize, name: &str) -> f64 {
    http::metric(cluster.client_address(member), name).await
}

/// Runs `call` until `proposed` completes, and waits until `member` has noticed its cancellation.
async fn cancel_after(cluster: &Cluster, member: usize, call: impl Future, proposed: impl Future) {
    tokio::select! {
        _ = call => panic!("the call did not block"),
        _ = proposed => {}
    }
    let metric = async |name| metric(cluster, member, name).await;
    until("the member to notice the cancellation", async || {
        let open =
            metric("grpc_server_started_total").await - metric("grpc_server_handled_total").await;
        expect(open == 0.0, format!("{open} calls are open"))
    })
    .await;
}

/// Starts `call` on the leader while the followers are paused, and cancels it once it has made a
/// proposal. Returns once that has been applied.
async fn cancel(cluster: &Cluster, leader: usize, call: impl Future) {
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    let proposed = until("a proposal", async || {
        let pending = metric(cluster, leader, "etcd_server_proposals_pending").await;
        expect(pending > 0.0, "none is pending")
    });
    cluster.pause(&followers);
    cancel_after(cluster, leader, call, proposed).await;
    cluster.resume(&followers);
    let mut client = cluster.client(leader).await;
    until("a write", async || client.delete("nothing", None).await).await;
}

/// Waits until the lock or election queue `name` has `count` keys.
async fn wait_queue_len(client: &mut Client, name: &str, count: i64) {
    until(&format!("{count} keys in the queue {name}"), async || {
        let keys = client.get(name, Some(GetOptions::new().with_prefix())).await.unwrap().count();
        expect(keys == count, keys)
    })
    .await;
}

/// A call that is dropped after proposing its key must still delete it, or the key blocks the
/// queue.
#[tokio::test]
async fn cancelled_lock_or_campaign_leaves_queue() {
    let cluster = Setup::new(3).with_stable_leader().start().await;
    let leader = cluster.leader().await;
    let mut client = cluster.client(leader).await;
    let holder = client.lease_grant(600, None).await.unwrap().id();
    let waiter = client.lease_grant(600, None).await.unwrap().id();
    let with = |lease| Some(LockOptions::new().with_lease(lease));

    client.lock("lock", with(holder)).await.unwrap();
    cancel(&cluster, leader, client.lock("lock", with(waiter))).await;
    wait_queue_len(&mut client, "lock/", 1).await;

    let leader = cluster.leader().await;
    let mut client = cluster.client(leader).await;
    client.campaign("election", "first", holder).await.unwrap();
    cancel(&cluster, leader, client.campaign("election", "second", waiter)).await;
    wait_queue_len(&mut client, "election/", 1).await;
}

#[tokio::test]
async fn cancelled_put_is_counted_and_logged() {
    let mut setup = Setup::new(3).with_stable_leader();
    setup.flags.push("--warning-unary-request-duration=1ns".to_owned());
    let cluster = setup.start().await;
    let leader = cluster.leader().await;
    cancel(&cluster, leader, cluster.client(leader).await.put("abandoned", "", None)).await;
    assert_eq!(metric(&cluster, leader, "etcd_server_proposals_pending").await, 0.0);
    assert!(metric(&cluster, leader, "etcd_server_proposals_failed_total").await > 0.0);
    cluster.wait_log(leader, "abandoned").await;
}

/// A put that is dropped midway through raising NOSPACE must not keep the member from ever raising
/// it again.
#[tokio::test]
async fn cancelled_put_does_not_suppress_nospace_alarm() {
    let mut setup = Setup::new(1);
    setup.flags = ["--quota-backend-bytes=100000", "--unsafe-disk-faults"].map(String::from).into();
    let cluster = setup.start().await;
    let mut client = cluster.client(0).await;
    let too_large = vec![0; 200_000];
    // Without a quorum, the put would block earlier, in the read that confirms the quota.
    let disk = StallControl::new(cluster.data_dir(0));
    disk.set(Stall { delay: SyncDelay::Hung, until: SystemTime::now() + DEADLINE }).unwrap();
    let raised = cluster.wait_log(0, "raising alarm");
    cancel_after(&cluster, 0, client.put("key", too_large.clone(), None), raised).await;
    disk.clear().unwrap();
    until("a write", async || client.delete("nothing", None).await).await;

    let mut options = AlarmOptions::new();
    options.with_member(client.status().await.unwrap().header().unwrap().member_id());
    client.alarm(AlarmAction::Deactivate, AlarmType::Nospace, Some(options)).await.unwrap();
    client.put("key", too_large, None).await.unwrap_err();
    let resp = client.alarm(AlarmAction::Get, AlarmType::None, None).await.unwrap();
    assert_eq!(resp.alarms().len(), 1);
}
