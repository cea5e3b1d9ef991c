//! Tests of members that restart with new peer addresses, and of duplicate members.

use std::fs;

use etcd_client::GetOptions;
use tokio::net::TcpStream;

use orrery_testkit::{
    directory::copy,
    members::Cluster,
    port::Port,
    wait::{expect, until},
};

/// Waits until member `via` lists member `i` at its current peer URL.
async fn wait_listed(cluster: &Cluster, via: usize, i: usize) {
    wait_listed_at(cluster, via, i, &[cluster.peer_url(i)]).await;
}

async fn wait_listed_at(cluster: &Cluster, via: usize, i: usize, urls: &[String]) {
    until(&format!("m{i} to be listed at {urls:?}"), async || {
        let members = cluster.client(via).await.member_list().await;
        let members = members.map(|list| list.members().to_vec()).unwrap_or_default();
        let name = format!("m{i}");
        let row = members.iter().find(|member| member.name() == name);
        expect(row.is_some_and(|member| member.peer_urls() == urls), format!("{members:?}"))
    })
    .await;
}

/// Waits until a serializable read on the member returns `value`.
async fn wait_value(cluster: &Cluster, i: usize, value: &str) {
    until(&format!("m{i} to catch up"), async || {
        let local = Some(GetOptions::new().with_serializable());
        let resp = cluster.client(i).await.get("key", local).await.map_err(|e| e.to_string())?;
        expect(resp.kvs().iter().any(|kv| kv.value() == value.as_bytes()), format!("{resp:?}"))
    })
    .await;
}

#[tokio::test]
async fn moved_follower_catches_up_and_updates_peer_url() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let i = (leader + 1) % 3;
    cluster.stop(i).await;
    cluster.change_peer_port(i);
    cluster.client(leader).await.put("key", "1", None).await.unwrap();
    cluster.spawn(i);
    wait_value(&cluster, i, "1").await;
    wait_listed(&cluster, leader, i).await;

    // A manual member update overrides flags that have not changed since.
    let members = cluster.client(leader).await.member_list().await.unwrap();
    let id = members.members().iter().find(|row| row.name() == format!("m{i}")).unwrap().id();
    let manual_url = "http://127.0.0.1:1".to_owned();
    let mut client = cluster.client(leader).await;
    client.member_update(id, [manual_url.clone()]).await.unwrap();
    cluster.stop(i).await;
    // This record tells the member that its flags are unchanged. The simulation checks that it then
    // never updates the list.
    let identity = fs::read_to_string(cluster.data_dir(i).join("member/orrery.json")).unwrap();
    assert!(identity.contains(&cluster.peer_url(i)), "{identity}");
    cluster.spawn(i);
    client.put("key", "2", None).await.unwrap();
    wait_value(&cluster, i, "2").await;
    let members = client.member_list().await.unwrap();
    let row = members.members().iter().find(|row| row.id() == id).unwrap();
    assert_eq!(row.peer_urls(), [manual_url]);
}

/// The members never find each other if the addresses from `--initial-cluster` are dropped when
/// they arrive before those from the member list.
#[tokio::test]
async fn recovers_when_all_members_move() {
    let mut cluster = Cluster::start(3).await;
    cluster.client(0).await.put("key", "1", None).await.unwrap();
    let all = cluster.indices();
    cluster.kill(&all);
    all.iter().for_each(|i| cluster.change_peer_port(*i));
    cluster.restart(&all).await.unwrap();
    let resp = cluster.client(1).await.get("key", None).await.unwrap();
    assert_eq!(resp.kvs()[0].value(), b"1");
    for i in all {
        wait_listed(&cluster, 0, i).await;
    }
}

/// Each moved member has the other's old address, so only the third knows both new ones. The third
/// lacks entries, so a moved member must lead, and the other cannot reach it directly to update the
/// list.
#[tokio::test]
async fn moved_members_find_each_other_via_third() {
    let mut cluster = Cluster::start(3).await;
    let old: Vec<String> = (0..3).map(|i| format!("m{i}={}", cluster.peer_url(i))).collect();
    cluster.stop(2).await;
    cluster.client(0).await.put("key", "1", None).await.unwrap();
    cluster.kill(&[0, 1]);
    for i in [0, 1] {
        cluster.change_peer_port(i);
        cluster.set_member_flags(i, &[&format!("--initial-cluster={}", old.join(","))]);
    }
    // Member 2 has the new addresses in its flags.
    cluster.restart(&[0, 1, 2]).await.unwrap();
    for (via, i) in [(0, 1), (1, 0)] {
        wait_listed(&cluster, via, i).await;
    }
}

#[tokio::test]
async fn members_can_swap_addresses() {
    let mut cluster = Cluster::start(3).await;
    let all = cluster.indices();
    // Swap two addresses, then rotate all three.
    for swaps in [&[[0, 1]][..], &[[0, 1], [1, 2]]] {
        for i in &all {
            cluster.stop(*i).await;
        }
        swaps.iter().for_each(|pair| cluster.swap_peer_ports(*pair));
        cluster.restart(&all).await.unwrap();
        for (via, i) in all.iter().flat_map(|via| all.iter().map(move |i| (*via, *i))) {
            wait_listed(&cluster, via, i).await;
        }
    }
}

/// A member's ID derives from its first address. If it returns there, its peers may dial it at that
/// address, as their flags say, before they have read the membership list.
#[tokio::test]
async fn member_returns_to_first_address_before_peers_read_the_list() {
    let mut cluster = Cluster::start(3).await;
    let all = cluster.indices();
    for swaps in [&[[0, 1]][..], &[[0, 1], [1, 2]]] {
        for i in &all {
            cluster.stop(*i).await;
        }
        swaps.iter().for_each(|pair| cluster.swap_peer_ports(*pair));
        cluster.spawn(0);
        let connect = async || TcpStream::connect(cluster.peer_address(0)).await;
        until("m0 listens", async || connect().await.map_err(|error| error.to_string())).await;
        cluster.set_environment(&[("FAILPOINTS", "tasks-start-late=sleep(1000)")]);
        cluster.restart(&[1, 2]).await.unwrap();
        cluster.set_environment(&[]);
        for (via, i) in all.iter().rev().flat_map(|via| all.iter().map(move |i| (*via, *i))) {
            wait_listed(&cluster, via, i).await;
        }
    }
}

#[tokio::test]
async fn lists_only_reachable_new_addresses() {
    let mut cluster = Cluster::start(3).await;
    cluster.stop(2).await;
    cluster.change_peer_port(2);
    let (second, dead) = (Port::reserve("http"), Port::reserve("http"));
    let mut served = [cluster.peer_url(2), second.url()];
    served.sort();
    let (urls, foreign) = (served.join(","), cluster.peer_url(1));
    let advertise = format!("--initial-advertise-peer-urls={urls},{},{foreign}", dead.url());
    cluster.set_member_flags(2, &[&format!("--listen-peer-urls={urls}"), &advertise]);
    cluster.spawn(2);
    wait_listed_at(&cluster, 0, 2, &served).await;
}

/// Two processes on copies of one member's data could both vote, and so elect two leaders. Peers
/// tell them apart by a per-process number and reject the second, which exits.
#[tokio::test]
async fn rejects_duplicate_member_process() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let i = (leader + 1) % 3;
    cluster.stop(i).await;
    let duplicate = cluster.prepare_duplicate(i);
    copy(cluster.data_dir(i), cluster.data_dir(duplicate)).unwrap();
    cluster.restart(&[i]).await.unwrap();
    // Both peers must know the original process before the duplicate reaches them.
    for peer in [leader, (leader + 2) % 3] {
        let id = cluster.client(peer).await.status().await.unwrap().header().unwrap().member_id();
        cluster.wait_process_log(i, &format!(r#""remote-peer-id":"{id:x}""#)).await;
    }

    cluster.spawn(duplicate);
    assert!(!cluster.wait_exit(duplicate).await.success());
    let log = cluster.log(duplicate);
    assert!(log.contains("another process runs as this member"), "{log}");
    cluster.client(leader).await.put("key", "1", None).await.unwrap();
    wait_value(&cluster, i, "1").await;
}
