//! Calls that their clients cancel while a command of theirs waits for a quorum.

use std::time::Duration;

use etcd_client::{AlarmAction, AlarmOptions, AlarmType, Client, GetOptions, LockOptions};
use tokio::time::{Instant, sleep, timeout};

use base::proto::throughput::{
    BudgetsSet, ThroughputShowRequest, throughput_client::ThroughputClient,
};
use testkit::members::{Cluster, Setup};

const PATIENCE: Duration = Duration::from_secs(20);

/// Makes a call at the leader while the followers are stopped, and cancels it. Returns when what
/// it proposed has been applied.
async fn cancel<T>(cluster: &Cluster, leader: usize, call: impl Future<Output = T>) {
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    cluster.pause(&followers);
    assert!(timeout(Duration::from_millis(250), call).await.is_err(), "it did not wait");
    // The reset of the stream reaches the member.
    sleep(Duration::from_millis(100)).await;
    cluster.resume(&followers);
    let (mut client, end) = (cluster.client(leader).await, Instant::now() + PATIENCE);
    while let Err(error) = client.delete("nothing", None).await {
        assert!(Instant::now() < end, "{error}");
    }
}

/// Returns once so many keys are in the queue of this name.
async fn until_queued(client: &mut Client, name: &str, count: i64) {
    let (end, options) = (Instant::now() + PATIENCE, GetOptions::new().with_prefix());
    while client.get(name, Some(options.clone())).await.unwrap().count() != count {
        assert!(Instant::now() < end, "not {count} keys in the queue {name}");
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn a_cancelled_lock_or_campaign_leaves_no_place_in_the_queue() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let mut client = cluster.client(leader).await;
    let holder = client.lease_grant(600, None).await.unwrap().id();
    let waiter = client.lease_grant(600, None).await.unwrap().id();
    let with = |lease| Some(LockOptions::new().with_lease(lease));

    client.lock("lock", with(holder)).await.unwrap();
    cancel(&cluster, leader, client.lock("lock", with(waiter))).await;
    until_queued(&mut client, "lock/", 1).await;

    let leader = cluster.leader().await;
    let mut client = cluster.client(leader).await;
    client.campaign("election", "first", holder).await.unwrap();
    cancel(&cluster, leader, client.campaign("election", "second", waiter)).await;
    until_queued(&mut client, "election/", 1).await;
}

#[tokio::test]
async fn a_cancelled_put_does_not_keep_the_alarm_from_being_raised_again() {
    let mut setup = Setup::new(3);
    setup.flags.push("--quota-backend-bytes=100000".to_owned());
    let cluster = setup.start().await;
    let leader = cluster.leader().await;
    let mut client = cluster.client(leader).await;
    let too_large = vec![0; 200_000];
    cancel(&cluster, leader, client.put("key", too_large.clone(), None)).await;

    let mut own = AlarmOptions::new();
    own.with_member(client.status().await.unwrap().header().unwrap().member_id());
    client.alarm(AlarmAction::Deactivate, AlarmType::Nospace, Some(own)).await.unwrap();
    client.put("key", too_large, None).await.unwrap_err();
    let listed = client.alarm(AlarmAction::Get, AlarmType::None, None).await.unwrap();
    assert_eq!(listed.alarms().len(), 1);
}

/// Setting the first budgets takes two commands: one raises the format, the other sets them.
#[tokio::test]
async fn a_cancelled_change_of_budgets_is_completed() {
    let cluster = Cluster::start(3).await;
    let budgets = r#"{"containers": [{"name": "EtcdData", "throughput": 400}]}"#;
    let set = BudgetsSet { budgets: Some(serde_json::from_str(budgets).unwrap()), version: 0 };
    let end = Instant::now() + PATIENCE;
    // On a busy machine the change may be refused, which a cancelled call does not learn.
    loop {
        let leader = cluster.leader().await;
        let mut client = ThroughputClient::connect(cluster.endpoint(leader)).await.unwrap();
        cancel(&cluster, leader, client.set(set.clone())).await;
        sleep(Duration::from_millis(500)).await;
        let shown = client.show(ThroughputShowRequest {}).await.unwrap().into_inner();
        if shown.in_force.unwrap().budgets == set.budgets {
            break;
        }
        assert!(Instant::now() < end, "no cancelled change was completed");
    }
}
