//! Tests of leader eligibility for offline regions and with automatic failover disabled, including
//! the cases where an ineligible member must lead.

use super::{
    EAST, JAPAN, Regions, WEST, configure, fail_over, failover, offline, online, priorities,
    recovery::wait_writable, regions, retry_change, start_three, wait_for, wait_leader_in,
};
use orrery_testkit::members::Cluster;

#[tokio::test(flavor = "multi_thread")]
async fn offline_region_does_not_lead() {
    let mut cluster = start_three().await;
    let mut japan = regions(&cluster, 2).await;
    let policy = retry_change(async || japan.offline(offline(EAST)).await).await;
    assert_eq!(priorities(policy), "westeurope japaneast -eastus");
    wait_leader_in(&mut japan, WEST).await;
    // Only one of the two remaining members may campaign.
    cluster.kill(&[1]);
    wait_leader_in(&mut japan, JAPAN).await;
    cluster.restart(&[1]).await.unwrap();
    let err = japan.failover(failover(EAST, false)).await.unwrap_err();
    assert_eq!(err.message(), "region eastus is offline: bring it online first");
    let policy = retry_change(async || japan.online(online(EAST, false)).await).await;
    assert!(priorities(policy).ends_with(" eastus"));
}

#[tokio::test(flavor = "multi_thread")]
async fn ineligible_member_leads_until_peer_catches_up() {
    let mut cluster = start_three().await;
    let mut japan = regions(&cluster, 2).await;
    retry_change(async || japan.offline(offline(JAPAN)).await).await;
    wait_passive(&cluster, 2).await;
    cluster.kill(&[1]);
    wait_writable(&cluster, 0).await;
    cluster.kill(&[0]);
    // Member 1 lacks the key, so member 2 will not vote for it.
    cluster.restart(&[1]).await.unwrap();
    wait_leader_in(&mut japan, WEST).await;
    let read = cluster.client(1).await.get("k", None).await.unwrap();
    assert_eq!(read.kvs()[0].value_str().unwrap(), "v");
}

#[tokio::test(flavor = "multi_thread")]
async fn forced_online_recovers_from_losing_last_region() {
    let mut cluster = start_three().await;
    let mut west = regions(&cluster, 1).await;
    for (i, region) in [(1, WEST), (2, JAPAN)] {
        retry_change(async || west.offline(offline(region)).await).await;
        wait_passive(&cluster, i).await;
    }
    wait_leader_in(&mut west, EAST).await;
    cluster.kill(&[0]);
    wait_for(&mut west, "there is no leader", |status| status.leader == 0).await;
    let err = west.failover(failover(WEST, true)).await.unwrap_err();
    assert_eq!(err.message(), "region westeurope is offline: bring it online first");
    let policy = retry_change(async || west.online(online(WEST, true)).await).await;
    assert_eq!(priorities(policy), "eastus westeurope -japaneast");
    wait_leader_in(&mut west, WEST).await;
}

/// Disables automatic failover, so that only the write region (member 0's) campaigns.
pub(crate) async fn pin_leader(cluster: &Cluster, regions: &mut Regions) {
    retry_change(async || regions.configure(configure(&[], Some(false))).await).await;
    wait_passive(cluster, 1).await;
    wait_passive(cluster, 2).await;
    // A temporary leader in another region would survive the loss of member 0.
    wait_leader_in(regions, EAST).await;
}

/// Waits until the member's log shows that automatic campaigning is disabled.
pub(crate) async fn wait_passive(cluster: &Cluster, i: usize) {
    let msg = "campaign eligibility changed";
    let is_passive = |log: &str| {
        let last = log.lines().rfind(|line| line.contains(msg));
        last.is_some_and(|line| line.contains("\"eligible\":false"))
    };
    cluster.wait_log_until(i, "that it does not campaign", is_passive).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn manual_failover_waits_for_operator() {
    let mut cluster = start_three().await;
    let mut west = regions(&cluster, 1).await;
    pin_leader(&cluster, &mut west).await;
    // A planned failover also works to a member that does not campaign automatically.
    fail_over(&mut west, JAPAN).await;
    fail_over(&mut west, EAST).await;
    wait_passive(&cluster, 2).await;
    wait_leader_in(&mut west, EAST).await;
    cluster.kill(&[0]);
    // The simulation shows that no election follows.
    let now = wait_for(&mut west, "there is no leader", |status| status.leader == 0).await;
    assert!(!now.leader_answered);
    let policy = retry_change(async || west.failover(failover(JAPAN, true)).await).await;
    assert_eq!(priorities(policy), "japaneast eastus westeurope");
    wait_leader_in(&mut west, JAPAN).await;
    wait_writable(&cluster, 1).await;
    // The write region's only member may campaign after a restart.
    cluster.kill(&[2]);
    cluster.restart(&[0, 2]).await.unwrap();
    wait_leader_in(&mut west, JAPAN).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failover_to_paused_member_fails_and_keeps_leader() {
    let cluster = start_three().await;
    let mut east = regions(&cluster, 0).await;
    // No other member campaigns, and the leader cannot while it transfers leadership.
    pin_leader(&cluster, &mut east).await;
    cluster.pause(&[1]);
    let err = east.failover(failover(WEST, false)).await.unwrap_err();
    // The second error occurs if the pause is detected before the transfer starts.
    let expected =
        ["timed out transferring leadership to region westeurope", "no voter in region westeurope"];
    assert!(expected.iter().any(|msg| err.message().starts_with(msg)), "{err}");
    wait_writable(&cluster, 2).await;
    cluster.resume(&[1]);
    let after = wait_leader_in(&mut east, EAST).await;
    assert_eq!(priorities(after.account), "eastus westeurope japaneast");
}
