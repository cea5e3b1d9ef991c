//! Tests of members that restart with new peer addresses, and of duplicate members.

use std::time::{Duration, Instant};

use etcd_client::GetOptions;
use tokio::time::sleep;

use testkit::{directory::copy, members::Cluster, port::Port};

/// Timeout for conditions that must eventually hold.
const PATIENCE: Duration = Duration::from_secs(30);

const PAUSE: Duration = Duration::from_millis(50);

/// Waits until member `via` lists member `i` at its current peer URL.
async fn until_listed(cluster: &Cluster, through: usize, at: usize) {
    until_listed_at(cluster, through, at, &[cluster.peer_url(at)]).await;
}

async fn until_listed_at(cluster: &Cluster, through: usize, at: usize, urls: &[String]) {
    let begin = Instant::now();
    loop {
        let members = cluster.client(through).await.member_list().await;
        let members = members.map(|list| list.members().to_vec()).unwrap_or_default();
        let name = format!("m{at}");
        let row = members.iter().find(|member| member.name() == name);
        if row.is_some_and(|member| member.peer_urls() == urls) {
            return;
        }
        assert!(begin.elapsed() < PATIENCE, "m{at} is not listed at {urls:?}: {members:?}");
        sleep(PAUSE).await;
    }
}

/// Waits until a serializable read on the member returns `value`.
async fn until_there(cluster: &Cluster, at: usize, value: &str) {
    let begin = Instant::now();
    loop {
        let own = Some(GetOptions::new().with_serializable());
        let got = cluster.client(at).await.get("key", own).await;
        if got.is_ok_and(|got| got.kvs().iter().any(|kv| kv.value() == value.as_bytes())) {
            return;
        }
        assert!(begin.elapsed() < PATIENCE, "m{at} did not catch up");
        sleep(PAUSE).await;
    }
}

#[tokio::test]
async fn a_follower_that_comes_back_elsewhere_follows_and_is_listed_there() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let at = (leader + 1) % 3;
    cluster.stop(at).await;
    cluster.move_peers(at);
    cluster.client(leader).await.put("key", "1", None).await.unwrap();
    cluster.spawn(at);
    until_there(&cluster, at, "1").await;
    until_listed(&cluster, leader, at).await;

    // A manual member update overrides flags that have not changed since.
    let members = cluster.client(leader).await.member_list().await.unwrap();
    let id = members.members().iter().find(|row| row.name() == format!("m{at}")).unwrap().id();
    let elsewhere = "http://127.0.0.1:1".to_owned();
    let mut client = cluster.client(leader).await;
    client.member_update(id, [elsewhere.clone()]).await.unwrap();
    cluster.stop(at).await;
    cluster.spawn(at);
    client.put("key", "2", None).await.unwrap();
    until_there(&cluster, at, "2").await;
    sleep(Duration::from_secs(2)).await;
    let members = client.member_list().await.unwrap();
    let row = members.members().iter().find(|row| row.id() == id).unwrap();
    assert_eq!(row.peer_urls(), [elsewhere]);
}

#[tokio::test]
async fn members_that_have_all_moved_find_each_other() {
    let mut cluster = Cluster::start(3).await;
    cluster.client(0).await.put("key", "1", None).await.unwrap();
    let all = cluster.indices();
    cluster.kill(&all);
    all.iter().for_each(|at| cluster.move_peers(*at));
    cluster.restart(&all).await.unwrap();
    let got = cluster.client(1).await.get("key", None).await.unwrap();
    assert_eq!(got.kvs()[0].value(), b"1");
    for at in all {
        until_listed(&cluster, 0, at).await;
    }
}

/// Each moved member has the other's old address, so only the third knows both new ones. The third
/// lacks entries, so a moved member must lead, and the other cannot reach it directly to update the
/// list.
#[tokio::test]
async fn two_members_that_move_together_find_each_other_through_the_third() {
    let mut cluster = Cluster::start(3).await;
    let old: Vec<String> = (0..3).map(|at| format!("m{at}={}", cluster.peer_url(at))).collect();
    cluster.stop(2).await;
    cluster.client(0).await.put("key", "1", None).await.unwrap();
    cluster.kill(&[0, 1]);
    for at in [0, 1] {
        cluster.move_peers(at);
        cluster.set_own_flags(at, &[&format!("--initial-cluster={}", old.join(","))]);
    }
    // Member 2 has the new addresses in its flags.
    cluster.restart(&[0, 1, 2]).await.unwrap();
    for (through, at) in [(0, 1), (1, 0)] {
        until_listed(&cluster, through, at).await;
    }
}

#[tokio::test]
async fn members_that_have_taken_each_others_addresses_are_listed_there() {
    let mut cluster = Cluster::start(3).await;
    let all = cluster.indices();
    // Swap two addresses, then rotate all three.
    for swaps in [&[[0, 1]][..], &[[0, 1], [1, 2]]] {
        for at in &all {
            cluster.stop(*at).await;
        }
        swaps.iter().for_each(|pair| cluster.swap_peers(*pair));
        cluster.restart(&all).await.unwrap();
        for (through, at) in all.iter().flat_map(|one| all.iter().map(move |at| (*one, *at))) {
            until_listed(&cluster, through, at).await;
        }
    }
}

#[tokio::test]
async fn of_several_new_addresses_only_those_that_were_reached_are_listed() {
    let mut cluster = Cluster::start(3).await;
    cluster.stop(2).await;
    cluster.move_peers(2);
    let (second, silent) = (Port::reserve("http"), Port::reserve("http"));
    let mut served = [cluster.peer_url(2), second.url()];
    served.sort();
    let (urls, anothers) = (served.join(","), cluster.peer_url(1));
    let advertise = format!("--initial-advertise-peer-urls={urls},{},{anothers}", silent.url());
    cluster.set_own_flags(2, &[&format!("--listen-peer-urls={urls}"), &advertise]);
    cluster.spawn(2);
    until_listed_at(&cluster, 0, 2, &served).await;
}

#[tokio::test]
async fn a_second_process_with_a_copy_of_the_data_is_refused() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let at = (leader + 1) % 3;
    cluster.stop(at).await;
    let twin = cluster.prepare_twin(at);
    copy(cluster.data_dir(at), cluster.data_dir(twin)).unwrap();
    cluster.restart(&[at]).await.unwrap();
    sleep(Duration::from_secs(1)).await;

    cluster.spawn(twin);
    assert!(!cluster.ended(twin).await.success());
    let log = cluster.log(twin);
    assert!(log.contains("another process runs as this member"), "{log}");
    cluster.client(leader).await.put("key", "1", None).await.unwrap();
    until_there(&cluster, at, "1").await;
}
