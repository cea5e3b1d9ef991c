//! Tests with two data voters and a witness, each in its own region.

use etcd_client::Client;
use orrery_proto::region::{RegionsShowResponse, Role};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    task::JoinSet,
};

use super::{
    EAST, JAPAN, REGIONS, WEST, configure, fail_over, members::Cluster, priorities, regions,
    retry_change, setup, wait_for, wait_leader_in, wait_published,
};
use orrery_testkit::wait::until;

const WITNESS: usize = 2;

/// Exceeds both the leader's catch-up retention and the witness's normal purge threshold.
const MISSED: usize = 1600;

const WRITERS: usize = 16;

async fn start() -> Cluster {
    let mut setup = setup(&REGIONS);
    setup.member_flags[WITNESS].push("--role=witness".to_owned());
    let short_log = ["--snapshot-count=100", "--snapshot-catchup-entries=50"];
    setup.flags.extend(short_log.map(str::to_owned));
    setup.start().await
}

/// Writes `count` values, then stores `count` under the key `last`.
async fn write(cluster: &Cluster, i: usize, count: usize) {
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let mut client = cluster.client(i).await;
        writers.spawn(async move {
            for number in 0..count / WRITERS {
                let key = format!("k{writer}-{}", number % 10);
                client.put(key, number.to_string(), None).await.unwrap();
            }
        });
    }
    while let Some(result) = writers.join_next().await {
        result.unwrap();
    }
    cluster.client(i).await.put("last", count.to_string(), None).await.unwrap();
}

async fn last(client: &mut Client) -> String {
    let read = client.get("last", None).await.unwrap();
    read.kvs()[0].value_str().unwrap().to_owned()
}

/// Returns the raw response to an HTTP GET, including the status line.
async fn http_get(cluster: &Cluster, i: usize, path: &str) -> String {
    let mut stream = TcpStream::connect(cluster.client_address(i)).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut resp = String::new();
    stream.read_to_string(&mut resp).await.unwrap();
    resp
}

#[tokio::test(flavor = "multi_thread")]
async fn witness_catches_up_lagging_voter_after_leader_loss() {
    let mut cluster = start().await;
    let mut east = regions(&cluster, 0).await;
    wait_published(&mut east).await;
    // Two regions suffice with a witness in a third, which cannot be the write region.
    let err = east.configure(configure(&[JAPAN, EAST, WEST], None)).await.unwrap_err();
    let msg = "region japaneast cannot be the write region: it has no voter that can lead";
    assert_eq!(err.message(), msg);
    let policy = retry_change(async || east.configure(configure(&[EAST, WEST], None)).await).await;
    assert_eq!(priorities(policy), "eastus westeurope");
    wait_leader_in(&mut east, EAST).await;

    cluster.kill(&[1]);
    write(&cluster, 0, MISSED).await;
    cluster.kill(&[0]);
    cluster.restart(&[1]).await.unwrap();
    let mut west = regions(&cluster, 1).await;
    wait_leader_in(&mut west, WEST).await;
    let mut client = cluster.client(1).await;
    assert_eq!(last(&mut client).await, MISSED.to_string());
    client.put("last", "after", None).await.unwrap();
    // The witness campaigns because the voter lacks entries, or because both know that the leader
    // is gone. With a slow disk, it may not see the voter take over.
    let campaigned = ["campaigning to replicate entries", "starting fast election"];
    let transferred =
        ["transferred leadership", "failed to transfer leadership", "leadership transfer stalled"];
    let has_both = |log: &str| {
        let has_any = |messages: &[&str]| messages.iter().any(|message| log.contains(message));
        has_any(&campaigned) && has_any(&transferred)
    };
    cluster.wait_log_until(WITNESS, "a campaign and a transfer", has_both).await;

    cluster.restart(&[0]).await.unwrap();
    fail_over(&mut west, EAST).await;
    wait_leader_in(&mut east, EAST).await;
    assert_eq!(last(&mut cluster.client(0).await).await, "after");
}

#[tokio::test(flavor = "multi_thread")]
async fn witness_rejects_clients_but_serves_status() {
    let mut cluster = start().await;
    let mut client = cluster.client(WITNESS).await;
    cluster.client(0).await.put("k", "v", None).await.unwrap();
    let errors = [
        client.get("k", None).await.unwrap_err(),
        client.put("k", "w", None).await.unwrap_err(),
        client.lease_grant(60, None).await.unwrap_err(),
        client.watch("k", None).await.map(drop).unwrap_err(),
        client.member_add(["http://127.0.0.1:1".to_owned()], None).await.unwrap_err(),
    ];
    for err in errors.map(|err| err.to_string()) {
        assert!(err.contains("this member is a witness"), "{err}");
        assert!(err.to_lowercase().contains("unavailable"), "{err}");
    }
    let mut local = regions(&cluster, WITNESS).await;
    wait_for(&mut local, "there is a leader", |s| s.leader != 0).await;
    let status = client.status().await.unwrap();
    assert!(status.leader() != 0 && !status.is_learner() && status.errors().is_empty());
    let id = status.header().unwrap().member_id();
    let members = client.member_list().await.unwrap();
    let witness = members.members().iter().find(|member| member.id() == id).unwrap();
    assert_eq!((witness.name(), witness.client_urls().len()), ("m2", 0));
    let is_listed =
        |s: &RegionsShowResponse| s.members.iter().any(|m| m.id == id && m.role() == Role::Witness);
    wait_for(&mut local, "the witness is listed", is_listed).await;
    for (path, status, msg) in [
        ("/health", "200 OK", r#""health":"true""#),
        ("/livez", "200 OK", "ok"),
        ("/version", "200 OK", "etcdserver"),
        ("/metrics", "200 OK", "etcd_server_has_leader 1"),
        ("/readyz", "503", "[-]non_learner failed: a witness serves no clients"),
    ] {
        until(path, async || {
            let resp = http_get(&cluster, WITNESS, path).await;
            let is_expected = resp.starts_with(&format!("HTTP/1.1 {status}")) && resp.contains(msg);
            is_expected.then_some(()).ok_or(resp)
        })
        .await;
    }

    // The role is bound to the data directory.
    let msg = "and cannot change role; remove the member from the cluster and add it again";
    for (i, role, reason) in [
        (WITNESS, "--role=voter", "belongs to a witness"),
        (1, "--role=witness", "belongs to a member that holds keys"),
    ] {
        cluster.stop(i).await;
        cluster.set_member_flags(i, &[role]);
        cluster.spawn(i);
        assert_eq!(cluster.wait_exit(i).await.code(), Some(1));
        let log = cluster.log(i);
        assert!(log.contains(reason) && log.contains(msg), "{log}");
    }
}
