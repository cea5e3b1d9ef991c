//! Tests of read replicas (`--role=read`).

use etcd_client::{
    EventType, GetOptions, LeaseTimeToLiveOptions, MemberAddOptions, PutOptions, WatchOptions,
    WatchStream,
};
use orrery_proto::region::{RegionsShowResponse, Role};
use tokio::time::timeout;

use super::{REGIONS, members::Cluster, regions, setup, tool_at, wait_for};
use orrery_testkit::wait::{DEADLINE, expect, until};

const WESTUS: &str = "westus";

/// Adds and starts a member with the flags in the setup, and waits until it is ready.
async fn join(cluster: &mut Cluster, learner: bool) -> (usize, u64) {
    let i = cluster.prepare_member();
    let id = add(cluster, cluster.peer_url(i), learner).await;
    cluster.restart(&[i]).await.unwrap();
    (i, id)
}

/// Adds a member and returns its ID.
async fn add(cluster: &Cluster, peer_url: String, learner: bool) -> u64 {
    let options = learner.then(|| MemberAddOptions::new().with_is_learner());
    // A cluster counts as healthy only after a few seconds.
    let add =
        async || cluster.client(0).await.member_add([peer_url.clone()], options.clone()).await;
    until("the addition", add).await.member().unwrap().id()
}

/// Returns the value of the next put event.
async fn next_value(stream: &mut WatchStream) -> String {
    loop {
        let response = timeout(DEADLINE, stream.message()).await.expect("timed out");
        let response = response.unwrap().expect("stream closed");
        assert!(!response.canceled(), "{response:?}");
        if let Some(event) = response.events().first() {
            assert_eq!(event.event_type(), EventType::Put);
            return event.kv().unwrap().value_str().unwrap().to_owned();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn read_replica_serves_while_isolated_and_never_votes() {
    let mut setup = setup(&REGIONS);
    setup.member_flags.push(vec![format!("--region={WESTUS}"), "--role=read".to_owned()]);
    let mut cluster = setup.start().await;
    let (reader, id) = join(&mut cluster, true).await;
    let mut local = regions(&cluster, reader).await;
    let is_listed = |s: &RegionsShowResponse| {
        s.members.iter().any(|m| m.id == id && m.role() == Role::Read && m.region == WESTUS)
    };
    wait_for(&mut local, "the replica is listed", is_listed).await;

    // The replica serves the whole API, including linearizable reads.
    let mut client = cluster.client(reader).await;
    assert!(client.status().await.unwrap().is_learner());
    let lease = client.lease_grant(600, None).await.unwrap().id();
    let (mut keeper, mut renewals) = client.lease_keep_alive(lease).await.unwrap();
    keeper.keep_alive().await.unwrap();
    assert_eq!(renewals.message().await.unwrap().unwrap().ttl(), 600);
    client.put("k", "1", Some(PutOptions::new().with_lease(lease))).await.unwrap();
    let with_keys = LeaseTimeToLiveOptions::new().with_keys();
    let ttl = client.lease_time_to_live(lease, Some(with_keys)).await.unwrap();
    assert_eq!(ttl.keys(), [b"k"]);
    cluster.client(0).await.put("k", "2", None).await.unwrap();
    let read = client.get("k", None).await.unwrap();
    assert_eq!(read.kvs()[0].value_str().unwrap(), "2");
    let mut watch = client.watch("k", None).await.unwrap();
    assert!(watch.message().await.unwrap().unwrap().created());
    cluster.client(1).await.put("k", "3", None).await.unwrap();
    assert_eq!(next_value(&mut watch).await, "3");

    // It does not count towards the learner limit, and cannot be promoted.
    let mut voter = cluster.client(0).await;
    let other = add(&cluster, "http://127.0.0.1:1".to_owned(), true).await;
    voter.member_remove(other).await.unwrap();
    let err = voter.member_promote(id).await.unwrap_err().to_string();
    assert!(err.contains("a member with --role=read never votes"), "{err}");

    // Isolate the replica.
    cluster.pause(&[0, 1, 2]);
    wait_for(&mut local, "there is no leader", |s| s.leader == 0).await;
    let stale = || Some(GetOptions::new().with_serializable());
    assert_eq!(client.get("k", stale()).await.unwrap().kvs()[0].value_str().unwrap(), "3");
    let from_start = WatchOptions::new().with_start_revision(1);
    let mut history = client.watch("k", Some(from_start)).await.unwrap();
    assert_eq!(next_value(&mut history).await, "1");
    assert!(client.get("k", None).await.is_err(), "linearizable read without a quorum");
    cluster.resume(&[0, 1, 2]);
    wait_for(&mut local, "there is a leader", |s| s.leader != 0).await;
    // A resumed leader may only now learn that it has been replaced.
    until("a write", async || cluster.client(2).await.put("k", "4", None).await).await;
    assert_eq!(next_value(&mut watch).await, "4");

    // One voter and a replica are not a quorum of 3 voters.
    cluster.kill(&[0, 1]);
    wait_for(&mut local, "there is no leader", |s| s.leader == 0).await;
    // The member waits for a leader until its request timeout, so any election would end the wait.
    assert!(cluster.client(2).await.put("k", "5", None).await.is_err(), "a write without a quorum");
    assert_eq!(client.get("k", stale()).await.unwrap().kvs()[0].value_str().unwrap(), "4");
    cluster.kill(&[2]);
    recover_from_replica(&mut cluster, reader).await;
}

/// Force-recovers from the replica alone, which must first restart as a voter.
async fn recover_from_replica(cluster: &mut Cluster, reader: usize) {
    let recover = |cluster: &Cluster| {
        let output = tool_at(&cluster.endpoint(reader), &["recover", "--accept-data-loss"]);
        String::from_utf8(output.stdout).unwrap() + &String::from_utf8(output.stderr).unwrap()
    };
    let err = recover(cluster);
    assert!(err.contains("start it with --role=voter first"), "{err}");
    cluster.stop(reader).await;
    cluster.set_member_flags(reader, &["--region=westus", "--role=voter"]);
    cluster.spawn(reader);
    until("the recovery", async || {
        let out = recover(cluster);
        expect(out.contains("is serving as a single-member cluster: "), out)
    })
    .await;
    let read = cluster.client(reader).await.get("k", None).await.unwrap();
    assert_eq!(read.kvs()[0].value_str().unwrap(), "4");
}

#[tokio::test(flavor = "multi_thread")]
async fn voter_cannot_restart_as_read_replica() {
    let mut cluster = setup(&REGIONS).start().await;
    cluster.stop(2).await;
    cluster.set_member_flags(2, &["--role=read"]);
    cluster.spawn(2);
    assert_eq!(cluster.wait_exit(2).await.code(), Some(1));
    let log = cluster.log(2);
    assert!(log.contains("voters cannot be demoted; remove it and add it again"), "{log}");
}
