//! Tests of leader eligibility for offline regions and with automatic failover disabled, including
//! the cases where an ineligible member must lead.

use std::time::Instant;

use base::proto::region::RegionsShowRequest;
use tokio::time::sleep;

use super::{
    DEADLINE, EAST, ELECTION, JAPAN, POLL, Regions, WEST, changed, configure, failover, offline,
    online, recovery::until_written, regions, shown, switch, three, until, until_led_from,
};
use testkit::members::Cluster;

#[tokio::test(flavor = "multi_thread")]
async fn a_region_that_is_offline_does_not_lead() {
    let mut cluster = three().await;
    let mut japan = regions(&cluster, 2).await;
    let account = changed(async || japan.offline(offline(EAST)).await).await;
    assert_eq!(shown(account), "westeurope japaneast -eastus");
    until_led_from(&mut japan, WEST).await;
    // Only one of the two remaining members may campaign.
    cluster.kill(&[1]);
    until_led_from(&mut japan, JAPAN).await;
    cluster.restart(&[1]).await.unwrap();
    let refused = japan.failover(failover(EAST, false)).await.unwrap_err();
    assert_eq!(refused.message(), "region eastus is offline: bring it online first");
    let account = changed(async || japan.online(online(EAST, false)).await).await;
    assert!(shown(account).ends_with(" eastus"));
}

#[tokio::test(flavor = "multi_thread")]
async fn who_may_not_lead_does_until_another_one_has_what_it_lacks() {
    let mut cluster = three().await;
    let mut japan = regions(&cluster, 2).await;
    changed(async || japan.offline(offline(JAPAN)).await).await;
    until_patient(&cluster, 2).await;
    cluster.kill(&[1]);
    until_written(&cluster, 0).await;
    cluster.kill(&[0]);
    // Member 1 lacks the key, so member 2 will not vote for it.
    cluster.restart(&[1]).await.unwrap();
    until_led_from(&mut japan, WEST).await;
    let read = cluster.client(1).await.get("k", None).await.unwrap();
    assert_eq!(read.kvs()[0].value_str().unwrap(), "v");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_region_online_is_lost_and_another_one_brought_back() {
    let mut cluster = three().await;
    let mut west = regions(&cluster, 1).await;
    for (at, region) in [(1, WEST), (2, JAPAN)] {
        changed(async || west.offline(offline(region)).await).await;
        until_patient(&cluster, at).await;
    }
    until_led_from(&mut west, EAST).await;
    cluster.kill(&[0]);
    until(&mut west, "without a leader", |shown| shown.leader == 0).await;
    let refused = west.failover(failover(WEST, true)).await.unwrap_err();
    assert_eq!(refused.message(), "region westeurope is offline: bring it online first");
    let account = changed(async || west.online(online(WEST, true)).await).await;
    assert_eq!(shown(account), "eastus westeurope -japaneast");
    until_led_from(&mut west, WEST).await;
}

/// Disables automatic failover, so that only the write region (member 0's) campaigns.
pub(crate) async fn stay_put(cluster: &Cluster, regions: &mut Regions) {
    changed(async || regions.configure(configure(&[], Some(false))).await).await;
    until_patient(cluster, 1).await;
    until_patient(cluster, 2).await;
    // A temporary leader in another region would survive the loss of member 0.
    until_led_from(regions, EAST).await;
}

/// Waits until the member's log shows that automatic campaigning is disabled.
pub(crate) async fn until_patient(cluster: &Cluster, at: usize) {
    let words = "whether this member stands for election by itself has changed";
    let begun = Instant::now();
    loop {
        let log = cluster.log(at);
        let last = log.lines().rfind(|line| line.contains(words));
        if last.is_some_and(|line| line.contains("\"may\":false")) {
            return;
        }
        assert!(begun.elapsed() < DEADLINE, "m{at} did not apply the policy: {last:?}");
        sleep(POLL).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_automatic_failover_the_others_wait_until_somebody_decides() {
    let mut cluster = three().await;
    let mut west = regions(&cluster, 1).await;
    stay_put(&cluster, &mut west).await;
    // A planned failover also works to a member that does not campaign automatically.
    switch(&mut west, JAPAN).await;
    switch(&mut west, EAST).await;
    until_patient(&cluster, 2).await;
    until_led_from(&mut west, EAST).await;
    cluster.kill(&[0]);
    // The only way to show that no election happens is to wait longer than one takes.
    sleep(ELECTION * 6).await;
    let now = west.show(RegionsShowRequest {}).await.unwrap().into_inner();
    assert_eq!((now.leader, now.leader_answered), (0, false));
    let account = changed(async || west.failover(failover(JAPAN, true)).await).await;
    assert_eq!(shown(account), "japaneast eastus westeurope");
    until_led_from(&mut west, JAPAN).await;
    until_written(&cluster, 1).await;
    // The write region's only member may campaign after a restart.
    cluster.kill(&[2]);
    cluster.restart(&[0]).await.unwrap();
    cluster.restart(&[2]).await.unwrap();
    until_led_from(&mut west, JAPAN).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switch_to_a_member_that_hangs_is_refused_and_somebody_leads_on() {
    let cluster = three().await;
    let mut east = regions(&cluster, 0).await;
    // No other member campaigns, and the leader cannot while it transfers leadership.
    stay_put(&cluster, &mut east).await;
    cluster.pause(&[1]);
    let refused = east.failover(failover(WEST, false)).await.unwrap_err();
    // The second error occurs if the pause is detected before the transfer starts.
    let words = ["region westeurope did not take over in time", "no voter in region westeurope"];
    assert!(words.iter().any(|words| refused.message().starts_with(words)), "{refused}");
    until_written(&cluster, 2).await;
    cluster.resume(&[1]);
    let after = until_led_from(&mut east, EAST).await;
    assert_eq!(shown(after.account), "eastus westeurope japaneast");
}
