//! Tests of calls that clients cancel while the call is waiting for other members.

use std::time::Duration;

use etcd_client::{AlarmAction, AlarmOptions, AlarmType, Client, GetOptions, LockOptions};
use tokio::time::{sleep, timeout};

use base::proto::throughput::{
    BudgetsSet, ThroughputShowRequest, throughput_client::ThroughputClient,
};
use testkit::{
    members::{Cluster, Setup},
    wait::{expect, until},
};

/// Runs `call` while the `paused` members are stopped. Returns `None` if it blocked and was
/// cancelled.
async fn call_while_paused<T>(
    cluster: &Cluster,
    paused: &[usize],
    call: impl Future<Output = T>,
) -> Option<T> {
    cluster.pause(paused);
    let result = timeout(Duration::from_millis(250), call).await.ok();
    // Let the stream reset reach the member.
    sleep(Duration::from_millis(100)).await;
    cluster.resume(paused);
    result
}

/// Starts `call` on the leader while the followers are paused, and cancels it. Returns once its
/// proposal has been applied.
async fn cancel<T>(cluster: &Cluster, leader: usize, call: impl Future<Output = T>) {
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    assert!(call_while_paused(cluster, &followers, call).await.is_none(), "call did not block");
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
    let cluster = Cluster::start(3).await;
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
    let mut setup = Setup::new(3);
    setup.flags.push("--warning-unary-request-duration=100ms".to_owned());
    let cluster = setup.start().await;
    let leader = cluster.leader().await;
    cancel(&cluster, leader, cluster.client(leader).await.put("abandoned", "", None)).await;
    let url: base::network::PeerUrl = cluster.endpoint(leader).parse().unwrap();
    let (_, metrics) = base::network::http_get::get(&url.address, None, "/metrics").await.unwrap();
    assert!(metrics.contains("\netcd_server_proposals_pending 0\n"));
    assert!(!metrics.contains("\netcd_server_proposals_failed_total 0\n"));
    cluster.wait_log(leader, "abandoned").await;
}

/// A put that is dropped midway through raising NOSPACE must not keep the member from ever raising
/// it again.
#[tokio::test]
async fn cancelled_put_does_not_suppress_nospace_alarm() {
    let mut setup = Setup::new(3);
    setup.flags.push("--quota-backend-bytes=100000".to_owned());
    let cluster = setup.start().await;
    let leader = cluster.leader().await;
    let mut client = cluster.client(leader).await;
    let too_large = vec![0; 200_000];
    cancel(&cluster, leader, client.put("key", too_large.clone(), None)).await;

    let mut options = AlarmOptions::new();
    options.with_member(client.status().await.unwrap().header().unwrap().member_id());
    client.alarm(AlarmAction::Deactivate, AlarmType::Nospace, Some(options)).await.unwrap();
    client.put("key", too_large, None).await.unwrap_err();
    let resp = client.alarm(AlarmAction::Get, AlarmType::None, None).await.unwrap();
    assert_eq!(resp.alarms().len(), 1);
}

/// Setting the first rate limits takes two commands: a format upgrade, then the change itself.
///
/// Only one follower is paused. The permission check needs a quorum, so without one the call would
/// be cancelled before the change starts. The format upgrade waits for all members.
#[tokio::test]
async fn cancelled_rate_limit_change_completes() {
    let cluster = Cluster::start(3).await;
    let budgets = r#"{"containers": [{"name": "EtcdData", "throughput": 400}]}"#;
    let set =
        BudgetsSet { budgets: Some(serde_json::from_str(budgets).unwrap()), ..Default::default() };
    // On a busy machine the change may be rejected, which a cancelled call cannot see, so retry.
    until("a cancelled change to complete", async || {
        let leader = cluster.leader().await;
        let mut client = ThroughputClient::connect(cluster.endpoint(leader)).await.unwrap();
        let result =
            call_while_paused(&cluster, &[(leader + 1) % 3], client.set(set.clone())).await;
        assert!(!matches!(result, Some(Ok(_))), "call did not block");
        for _ in 0..50 {
            sleep(Duration::from_millis(100)).await;
            let resp = client.show(ThroughputShowRequest {}).await.unwrap().into_inner();
            if resp.in_force.unwrap().budgets == set.budgets {
                return Ok(());
            }
        }
        Err("it was rejected")
    })
    .await;
}
