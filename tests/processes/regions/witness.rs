//! Tests with two data voters and a witness, each in its own region.

use std::time::Instant;

use base::proto::region::{RegionsShowResponse, Role};
use etcd_client::Client;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    task::JoinSet,
    time::sleep,
};

use super::{
    DEADLINE, EAST, JAPAN, POLL, REGIONS, WEST, changed, configure, members::Cluster, regions,
    setup, shown, switch, until, until_led_from,
};

const WITNESS: usize = 2;

/// Exceeds both the leader's catch-up retention and the witness's normal purge threshold.
const MISSED: usize = 1600;

const WRITERS: usize = 16;

async fn start() -> Cluster {
    let mut setup = setup(&REGIONS);
    setup.own_flags[WITNESS].push("--role=witness".to_owned());
    let few = ["--snapshot-count=100", "--snapshot-catchup-entries=50"];
    setup.flags.extend(few.map(str::to_owned));
    setup.start().await
}

/// Writes `count` values, then stores `count` under the key `last`.
async fn write(cluster: &Cluster, at: usize, count: usize) {
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let mut client = cluster.client(at).await;
        writers.spawn(async move {
            for number in 0..count / WRITERS {
                let key = format!("k{writer}-{}", number % 10);
                client.put(key, number.to_string(), None).await.unwrap();
            }
        });
    }
    while let Some(written) = writers.join_next().await {
        written.unwrap();
    }
    cluster.client(at).await.put("last", count.to_string(), None).await.unwrap();
}

async fn last(client: &mut Client) -> String {
    let read = client.get("last", None).await.unwrap();
    read.kvs()[0].value_str().unwrap().to_owned()
}

/// Returns the raw response to an HTTP GET, including the status line.
async fn page(cluster: &Cluster, at: usize, path: &str) -> String {
    let mut stream = TcpStream::connect(cluster.client_address(at)).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

#[tokio::test(flavor = "multi_thread")]
async fn a_witness_brings_a_voter_up_to_date_that_missed_what_only_a_dead_one_had() {
    let mut cluster = start().await;
    let mut east = regions(&cluster, 0).await;
    let knows_all =
        |shown: &RegionsShowResponse| shown.members.iter().all(|member| !member.region.is_empty());
    until(&mut east, "all regions are published", knows_all).await;
    // Two regions suffice with a witness in a third, which cannot be the write region.
    let refused = east.configure(configure(&[JAPAN, EAST, WEST], None)).await.unwrap_err();
    let words = "region japaneast can't be the write region: no voter that could lead stands there";
    assert_eq!(refused.message(), words);
    let account = changed(async || east.configure(configure(&[EAST, WEST], None)).await).await;
    assert_eq!(shown(account), "eastus westeurope");
    until_led_from(&mut east, EAST).await;

    cluster.kill(&[1]);
    write(&cluster, 0, MISSED).await;
    cluster.kill(&[0]);
    cluster.restart(&[1]).await.unwrap();
    let mut west = regions(&cluster, 1).await;
    until_led_from(&mut west, WEST).await;
    let mut client = cluster.client(1).await;
    assert_eq!(last(&mut client).await, MISSED.to_string());
    client.put("last", "after", None).await.unwrap();
    // The witness campaigns because the voter lacks entries, or because both know that the leader
    // is gone. With a slow disk, it may not see the voter take over.
    let begun = Instant::now();
    let said = ["standing for election", "leadership over"];
    while !said.iter().all(|words| cluster.log(WITNESS).contains(words)) {
        assert!(begun.elapsed() < DEADLINE, "{}", cluster.log(WITNESS));
        sleep(POLL).await;
    }

    cluster.restart(&[0]).await.unwrap();
    switch(&mut west, EAST).await;
    until_led_from(&mut east, EAST).await;
    assert_eq!(last(&mut cluster.client(0).await).await, "after");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_witness_sends_clients_elsewhere_and_tells_how_the_cluster_is() {
    let mut cluster = start().await;
    let mut client = cluster.client(WITNESS).await;
    cluster.client(0).await.put("k", "v", None).await.unwrap();
    let refusals = [
        client.get("k", None).await.unwrap_err(),
        client.put("k", "w", None).await.unwrap_err(),
        client.lease_grant(60, None).await.unwrap_err(),
        client.watch("k", None).await.map(drop).unwrap_err(),
        client.member_add(["http://127.0.0.1:1".to_owned()], None).await.unwrap_err(),
    ];
    for refused in refusals.map(|refused| refused.to_string()) {
        assert!(refused.contains("this member is a witness"), "{refused}");
        assert!(refused.to_lowercase().contains("unavailable"), "{refused}");
    }
    let mut at_home = regions(&cluster, WITNESS).await;
    until(&mut at_home, "with a leader", |shown| shown.leader != 0).await;
    let status = client.status().await.unwrap();
    assert!(status.leader() != 0 && !status.is_learner() && status.errors().is_empty());
    let id = status.header().unwrap().member_id();
    let members = client.member_list().await.unwrap();
    let of_witness = members.members().iter().find(|member| member.id() == id).unwrap();
    assert_eq!((of_witness.name(), of_witness.client_urls().len()), ("m2", 0));
    let is_known = |shown: &RegionsShowResponse| {
        shown.members.iter().any(|it| it.id == id && it.role() == Role::Witness)
    };
    until(&mut at_home, "known as a witness", is_known).await;
    for (path, status, words) in [
        ("/health", "200 OK", r#""health":"true""#),
        ("/livez", "200 OK", "ok"),
        ("/version", "200 OK", "etcdserver"),
        ("/metrics", "200 OK", "etcd_server_has_leader 1"),
        ("/readyz", "503", "[-]non_learner failed: a witness serves no clients"),
    ] {
        let page = page(&cluster, WITNESS, path).await;
        assert!(page.starts_with(&format!("HTTP/1.1 {status}")), "{path}: {page}");
        assert!(page.contains(words), "{path}: {page}");
    }

    // The role is bound to the data directory.
    let words = "and stays so; remove the member from the cluster and add it again";
    for (at, role, found) in [
        (WITNESS, "--role=voter", "belongs to a witness"),
        (1, "--role=witness", "belongs to a member that holds keys"),
    ] {
        cluster.stop(at).await;
        cluster.set_own_flags(at, &[role]);
        cluster.spawn(at);
        assert_eq!(cluster.ended(at).await.code(), Some(1));
        let log = cluster.log(at);
        assert!(log.contains(found) && log.contains(words), "{log}");
    }
}
