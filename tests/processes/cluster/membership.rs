//! Tests of membership changes under load, members that lost their data, and leadership transfer.

use std::{future::Future, process::ExitStatus, time::Instant};

use etcd_client::{Error, Member, MemberAddOptions};

use crate::cluster::{check, traffic::Traffic};
use orrery_testkit::{
    load::{LIGHT, Load},
    machine,
    members::{Cluster, Setup, client},
    wait::{expect, until},
};

/// Writes between test steps.
const SOME_WRITES: u64 = 100;

/// Far more entries than the log retains with `SHORT_LOG`.
const MANY_WRITES: u64 = 2000;

/// Flags that make a briefly stopped member need a snapshot.
const SHORT_LOG: [&str; 2] = ["--snapshot-count=200", "--snapshot-catchup-entries=50"];

const UNHEALTHY: &str = "etcdserver: unhealthy cluster";
const NOT_READY: &str =
    "etcdserver: can only promote a learner member which is in sync with leader";

/// Retries `call` while it fails with the `transient` error.
async fn retry_on<T, F: Future<Output = Result<T, Error>>>(
    transient: &str,
    mut call: impl FnMut() -> F,
) -> Result<T, Error> {
    until("another result", async || match call().await {
        Err(error) if error.to_string().contains(transient) => Err(error),
        result => Ok(result),
    })
    .await
}

/// Adds a member and returns its ID.
async fn add(via: &str, peer_url: &str, learner: bool) -> Result<u64, Error> {
    let added = retry_on(UNHEALTHY, || async {
        let options = learner.then(|| MemberAddOptions::new().with_is_learner());
        client(via).await.member_add([peer_url.to_owned()], options).await
    });
    Ok(added.await?.member().expect("response has a member").id())
}

async fn list(via: &str) -> Vec<Member> {
    client(via).await.member_list().await.unwrap().members().to_vec()
}

async fn id(via: &str, name: &str) -> u64 {
    let members = list(via).await;
    members.iter().find(|member| member.name() == name).expect("member is listed").id()
}

#[track_caller]
fn assert_err<T: std::fmt::Debug>(result: Result<T, Error>, text: &str) {
    let error = result.expect_err(text).to_string();
    assert!(error.contains(text), "{error}");
}

/// Adds and starts a new member, and waits until it is ready.
async fn grow(cluster: &mut Cluster, via: usize) -> usize {
    let i = cluster.prepare_member();
    let via = cluster.endpoint(via);
    add(&via, &cluster.peer_url(i), false).await.unwrap();
    cluster.restart(&[i]).await.unwrap();
    i
}

/// Removes a member and waits for its process to exit.
async fn remove(cluster: &mut Cluster, i: usize, via: usize) -> ExitStatus {
    let via = cluster.endpoint(via);
    let id = id(&via, &format!("m{i}")).await;
    let removed = retry_on(UNHEALTHY, || async { client(&via).await.member_remove(id).await });
    let resp = removed.await.unwrap();
    assert!(resp.members().iter().all(|member| member.id() != id));
    cluster.mark_removed(i);
    cluster.wait_exit(i).await
}

/// Waits for [`MANY_WRITES`] in batches, so that the timeout bounds stalls rather than throughput.
async fn outgrow_log(traffic: &Traffic) {
    for _ in 0..MANY_WRITES / SOME_WRITES {
        traffic.wait_writes(SOME_WRITES).await;
    }
}

#[tokio::test]
async fn member_api_matches_etcd() {
    let mut cluster = Cluster::start(3).await;
    let via = cluster.endpoint(0);
    let i = cluster.prepare_member();
    let unused_url = "http://127.0.0.1:1";

    let learner = add(&via, unused_url, true).await.unwrap();
    let too_many = add(&via, "http://127.0.0.1:2", true).await;
    assert_err(too_many, "etcdserver: too many learner members in cluster");
    // Member IDs derive from the URLs and the current second. Wait, or the ID would conflict first.
    tokio::time::sleep(std::time::Duration::from_millis(1100)).await;
    let result = add(&via, unused_url, false).await;
    assert_err(result, "etcdserver: Peer URLs already exists");
    let row = list(&via).await.into_iter().find(|row| row.id() == learner).unwrap();
    assert!(row.is_learner() && row.name().is_empty() && row.client_urls().is_empty());

    let mut client = client(&via).await;
    assert_err(client.member_promote(learner).await, NOT_READY);
    let voter = id(&via, "m1").await;
    let promoted = client.member_promote(voter).await;
    assert_err(promoted, "etcdserver: can only promote a learner member");
    let unknown = "etcdserver: member not found";
    assert_err(client.member_promote(4711).await, unknown);
    assert_err(client.member_remove(4711).await, unknown);
    assert_err(client.member_update(4711, ["http://127.0.0.1:3".to_owned()]).await, unknown);

    client.member_update(learner, [cluster.peer_url(i)]).await.unwrap();
    cluster.restart(&[i]).await.unwrap();
    let put = cluster.client(i).await.put("key", "value", None).await;
    assert_err(put, "etcdserver: rpc not supported for learner");
    let promoted =
        retry_on(NOT_READY, || async { cluster.client(2).await.member_promote(learner).await });
    promoted.await.unwrap();
    until("the member to know of its promotion", async || {
        expect(!cluster.client(i).await.status().await.unwrap().is_learner(), "it is a learner")
    })
    .await;
    cluster.client(i).await.put("key", "value", None).await.unwrap();

    let members = list(&cluster.endpoint(i)).await;
    let mut names: Vec<&str> = members.iter().map(Member::name).collect();
    names.sort_unstable();
    assert_eq!(names, ["m0", "m1", "m2", "m3"]);

    assert!(remove(&mut cluster, i, 0).await.success());
    assert!(cluster.log(i).contains("permanently removed from the cluster"));
    assert_eq!(list(&via).await.len(), 3);
    let result = client.member_remove(learner).await;
    assert_err(result, unknown);
}

#[tokio::test]
#[ignore = "long"]
async fn grows_and_shrinks_without_failed_requests() {
    let _lock = machine::exclusive();
    let mut cluster = Cluster::start(3).await;
    let mut traffic = Traffic::start(cluster.endpoints());
    for _ in 0..2 {
        traffic.wait_writes(SOME_WRITES).await;
        let i = grow(&mut cluster, 0).await;
        traffic.extend(cluster.endpoint(i));
    }
    traffic.wait_writes(SOME_WRITES).await;
    for leader in [true, false] {
        let first = cluster.leader().await;
        let members = cluster.indices();
        let other = members.into_iter().find(|i| *i != first).unwrap();
        let (victim, via) = if leader { (first, other) } else { (other, first) };
        let start = Instant::now();
        assert!(remove(&mut cluster, victim, via).await.success());
        traffic.wait_writes(SOME_WRITES).await;
        machine::announce(&format!(
            "removed {}: {SOME_WRITES} more writes after {:?}",
            if leader { "the leader" } else { "a follower" },
            start.elapsed()
        ));
    }
    let record = traffic.finish().await;
    check::assert_none(&record.not_retryable);
    check::assert_none(&check::violations(&cluster, &record).await);
    assert_eq!(list(&cluster.endpoint(cluster.indices()[0])).await.len(), 3);
}

/// Removing one of two members needs both to acknowledge.
async fn shrink_to_one(remove_leader: bool) {
    let mut cluster = Cluster::start(2).await;
    let leader = cluster.leader().await;
    let (victim, survivor) =
        if remove_leader { (leader, 1 - leader) } else { (1 - leader, leader) };
    cluster.client(survivor).await.put("key", "before", None).await.unwrap();
    assert!(remove(&mut cluster, victim, survivor).await.success());
    let mut client = cluster.client(survivor).await;
    client.put("key", "after", None).await.unwrap();
    let reply = client.get("key", None).await.unwrap();
    assert_eq!(reply.kvs()[0].value_str().unwrap(), "after");

    cluster.stop(survivor).await;
    cluster.restart(&[survivor]).await.unwrap();
    cluster.client(survivor).await.put("key", "alone", None).await.unwrap();
}

#[tokio::test]
async fn shrinks_to_one_by_removing_follower() {
    Box::pin(shrink_to_one(false)).await;
}

#[tokio::test]
async fn shrinks_to_one_by_removing_leader() {
    Box::pin(shrink_to_one(true)).await;
}

/// Talos and k0s remove a machine through its own member.
#[tokio::test]
async fn self_removal_gets_response() {
    let mut setup = Setup::new(4);
    setup.flags.push("--strict-reconfig-check=false".to_owned());
    let mut cluster = setup.start().await;
    for is_leader in [false, true, false] {
        let leader = cluster.leader().await;
        let i = cluster.indices().into_iter().find(|i| (*i == leader) == is_leader).unwrap();
        let self_id = id(&cluster.endpoint(i), &format!("m{i}")).await;
        let resp = cluster.client(i).await.member_remove(self_id).await.unwrap();
        cluster.mark_removed(i);
        assert_eq!(resp.members().len(), cluster.indices().len());
        assert!(resp.members().iter().all(|member| member.id() != self_id));
        assert!(cluster.wait_exit(i).await.success());
    }
}

/// Bitnami's start script waits for the connection message, and monitoring alerts on errors.
#[tokio::test]
async fn logs_peer_connections_and_stops_without_errors() {
    let mut cluster = Cluster::start(3).await;
    let traffic = Traffic::start(cluster.endpoints());
    traffic.wait_writes(SOME_WRITES).await;
    for i in 0..3 {
        cluster.stop(i).await;
        let log = cluster.log(i);
        assert!(log.contains("established TCP streaming connection with remote peer"), "{log}");
        assert!(!log.contains("\"level\":\"error\""), "{log}");
    }
}

#[tokio::test]
async fn wiped_member_is_rejected_and_rejoins_with_new_id() {
    let _lock = machine::exclusive();
    let mut setup = Setup::new(3);
    setup.flags.extend(SHORT_LOG.map(str::to_owned));
    let mut cluster = setup.start().await;
    let mut traffic = Traffic::start(cluster.endpoints());
    outgrow_log(&traffic).await;

    let leader = cluster.leader().await;
    let victim = (leader + 1) % 3;
    cluster.kill(&[victim]);
    cluster.wipe(victim);
    cluster.spawn(victim);
    assert_eq!(cluster.wait_exit(victim).await.code(), Some(1));
    let log = cluster.log(victim);
    assert!(log.contains("has already been bootstrapped"), "{log}");

    let via = cluster.endpoint(leader);
    let id = id(&via, &format!("m{victim}")).await;
    client(&via).await.member_remove(id).await.unwrap();
    cluster.mark_removed(victim);
    outgrow_log(&traffic).await;
    let start = Instant::now();
    let i = grow(&mut cluster, leader).await;
    machine::announce(&format!("joined by a snapshot under load in {:?}", start.elapsed()));
    traffic.extend(cluster.endpoint(i));
    traffic.wait_writes(SOME_WRITES).await;
    let record = traffic.finish().await;
    check::assert_none(&check::violations(&cluster, &record).await);
}

/// No peer is up when the member starts, so the data loss is detected only later.
#[tokio::test]
async fn wiped_member_exits_when_peers_return() {
    let mut cluster = Cluster::start(3).await;
    cluster.client(0).await.put("key", "value", None).await.unwrap();
    cluster.kill(&[0, 1, 2]);
    cluster.wipe(2);
    cluster.spawn(2);
    cluster.wait_log(2, "listening for clients").await;
    cluster.restart(&[0, 1]).await.unwrap();
    assert_eq!(cluster.wait_exit(2).await.code(), Some(1));
    let log = cluster.log(2);
    assert!(log.contains("knows this member with another data directory"), "{log}");
    let reply = cluster.client(1).await.get("key", None).await.unwrap();
    assert_eq!(reply.kvs()[0].value_str().unwrap(), "value");
}

#[tokio::test]
async fn lagging_member_catches_up_by_snapshot() {
    let _lock = machine::exclusive();
    let mut setup = Setup::new(3);
    setup.flags.extend(SHORT_LOG.map(str::to_owned));
    let mut cluster = setup.start().await;
    let traffic = Traffic::start(cluster.endpoints());
    for kill in [true, false] {
        let victim = (cluster.leader().await + 1) % 3;
        match kill {
            true => cluster.kill(&[victim]),
            false => cluster.stop(victim).await,
        }
        outgrow_log(&traffic).await;
        cluster.restart(&[victim]).await.unwrap();
        let start = Instant::now();
        cluster.client(victim).await.get("key", None).await.unwrap();
        machine::announce(&format!("caught up {MANY_WRITES} writes in {:?}", start.elapsed()));
    }
    let record = traffic.finish().await;
    check::assert_none(&check::violations(&cluster, &record).await);
}

#[tokio::test]
async fn move_leader_transfers_leadership() {
    let cluster = Setup::new(3).with_stable_leader().start().await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let via = cluster.endpoint(leader);
    let target = id(&via, &format!("m{follower}")).await;

    let result = cluster.client(follower).await.move_leader(target).await;
    assert_err(result, "etcdserver: not leader");
    let mut client = cluster.client(leader).await;
    let result = client.move_leader(4711).await;
    assert_err(result, "etcdserver: bad leader transferee");
    client.move_leader(target).await.unwrap();
    assert_eq!(client.status().await.unwrap().leader(), target);
    assert_eq!(cluster.leader().await, follower);
    client.put("key", "value", None).await.unwrap();
}

#[tokio::test]
async fn leader_transfers_leadership_on_shutdown() {
    let _lock = machine::exclusive();
    let mut cluster = Setup::new(3).with_stable_leader().start().await;
    let mut transfers = [0; 3];
    for _ in 0..machine::fault_rounds() {
        let leader = cluster.leader().await;
        let follower = (leader + 1) % 3;
        let load = Load::start(vec![cluster.channel(follower).await], LIGHT);
        load.wait_writes(20).await;
        cluster.stop(leader).await;
        load.wait_writes(20).await;
        transfers[leader] += 1;
        let logged = cluster.log(leader).matches("transferred leadership").count();
        assert_eq!(logged, transfers[leader]);
        cluster.restart(&[leader]).await.unwrap();
        load.finish().await.assert_kept(cluster.channel(follower).await).await;
    }
}
