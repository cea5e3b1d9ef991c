//! Tests of read replicas (`--role=read`).

use std::time::Instant;

use base::proto::region::{RegionsShowRequest, RegionsShowResponse, Role};
use etcd_client::{
    EventType, GetOptions, LeaseTimeToLiveOptions, MemberAddOptions, PutOptions, WatchOptions,
    WatchStream,
};
use tokio::time::{sleep, timeout};

use super::{DEADLINE, ELECTION, POLL, REGIONS, members::Cluster, regions, setup, tool_at, until};

const WESTUS: &str = "westus";

/// Adds and starts a member with the flags in the setup, and waits until it is ready.
async fn join(cluster: &mut Cluster, learner: bool) -> (usize, u64) {
    let at = cluster.prepare_member();
    let id = add(cluster, cluster.peer_url(at), learner).await;
    cluster.restart(&[at]).await.unwrap();
    (at, id)
}

/// Adds a member and returns its ID.
async fn add(cluster: &Cluster, peer_url: String, learner: bool) -> u64 {
    let options = learner.then(|| MemberAddOptions::new().with_is_learner());
    let begun = Instant::now();
    loop {
        // A cluster counts as healthy only after a few seconds.
        let mut client = cluster.client(0).await;
        match client.member_add([peer_url.clone()], options.clone()).await {
            Ok(added) => return added.member().unwrap().id(),
            Err(error) => assert!(begun.elapsed() < DEADLINE, "not added: {error}"),
        }
        sleep(POLL).await;
    }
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
async fn a_reader_serves_at_home_and_goes_on_while_it_is_cut_off_and_never_votes() {
    let mut setup = setup(&REGIONS);
    setup.own_flags.push(vec![format!("--region={WESTUS}"), "--role=read".to_owned()]);
    let mut cluster = setup.start().await;
    let (reader, id) = join(&mut cluster, true).await;
    let mut home = regions(&cluster, reader).await;
    let is_known = |shown: &RegionsShowResponse| {
        shown.members.iter().any(|it| it.id == id && it.role() == Role::Read && it.region == WESTUS)
    };
    until(&mut home, "known as a reader", is_known).await;

    // The replica serves the whole API, including linearizable reads.
    let mut client = cluster.client(reader).await;
    assert!(client.status().await.unwrap().is_learner());
    let lease = client.lease_grant(60, None).await.unwrap().id();
    let (mut keeper, mut kept) = client.lease_keep_alive(lease).await.unwrap();
    keeper.keep_alive().await.unwrap();
    assert_eq!(kept.message().await.unwrap().unwrap().ttl(), 60);
    client.put("k", "1", Some(PutOptions::new().with_lease(lease))).await.unwrap();
    let with_keys = LeaseTimeToLiveOptions::new().with_keys();
    let left = client.lease_time_to_live(lease, Some(with_keys)).await.unwrap();
    assert_eq!(left.keys(), [b"k"]);
    cluster.client(0).await.put("k", "2", None).await.unwrap();
    let read = client.get("k", None).await.unwrap();
    assert_eq!(read.kvs()[0].value_str().unwrap(), "2");
    let mut watch = client.watch("k", None).await.unwrap();
    cluster.client(1).await.put("k", "3", None).await.unwrap();
    assert_eq!(next_value(&mut watch).await, "3");

    // It does not count towards the learner limit, and cannot be promoted.
    let mut voter = cluster.client(0).await;
    let other = add(&cluster, "http://127.0.0.1:1".to_owned(), true).await;
    voter.member_remove(other).await.unwrap();
    let refused = voter.member_promote(id).await.unwrap_err().to_string();
    assert!(refused.contains("a member with --role=read never votes"), "{refused}");

    // Isolate the replica.
    cluster.pause(&[0, 1, 2]);
    until(&mut home, "without a leader", |shown| shown.leader == 0).await;
    let stale = || Some(GetOptions::new().with_serializable());
    assert_eq!(client.get("k", stale()).await.unwrap().kvs()[0].value_str().unwrap(), "3");
    let from_the_first = WatchOptions::new().with_start_revision(1);
    let mut past = client.watch("k", Some(from_the_first)).await.unwrap();
    assert_eq!(next_value(&mut past).await, "1");
    assert!(client.get("k", None).await.is_err(), "linearizable read without a quorum");
    cluster.resume(&[0, 1, 2]);
    until(&mut home, "led again", |shown| shown.leader != 0).await;
    // A resumed leader may only now learn that it has been replaced.
    let begun = Instant::now();
    while let Err(error) = cluster.client(2).await.put("k", "4", None).await {
        assert!(begun.elapsed() < DEADLINE, "{error}");
    }
    assert_eq!(next_value(&mut watch).await, "4");

    // One voter and a replica are not a quorum of 3 voters.
    cluster.kill(&[0, 1]);
    until(&mut home, "without a leader", |shown| shown.leader == 0).await;
    // The only way to show that no election happens is to wait longer than one takes.
    sleep(ELECTION * 6).await;
    let now = home.show(RegionsShowRequest {}).await.unwrap().into_inner();
    assert_eq!(now.leader, 0);
    assert_eq!(client.get("k", stale()).await.unwrap().kvs()[0].value_str().unwrap(), "4");
    cluster.kill(&[2]);
    it_goes_on_alone(&mut cluster, reader).await;
}

/// Force-recovers from the replica alone, which must first restart as a voter.
async fn it_goes_on_alone(cluster: &mut Cluster, reader: usize) {
    let recover = |cluster: &Cluster| {
        let output = tool_at(&cluster.endpoint(reader), &["force-recover", "--accept-data-loss"]);
        String::from_utf8(output.stdout).unwrap() + &String::from_utf8(output.stderr).unwrap()
    };
    let refused = recover(cluster);
    assert!(refused.contains("start it with --role=voter first"), "{refused}");
    cluster.stop(reader).await;
    cluster.set_own_flags(reader, &["--region=westus", "--role=voter"]);
    cluster.spawn(reader);
    let begun = Instant::now();
    loop {
        let said = recover(cluster);
        if said.contains("is a cluster of its own and serves: ") {
            break;
        }
        assert!(begun.elapsed() < DEADLINE, "{said}");
    }
    let read = cluster.client(reader).await.get("k", None).await.unwrap();
    assert_eq!(read.kvs()[0].value_str().unwrap(), "4");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_voter_can_not_be_started_as_a_reader() {
    let mut cluster = setup(&REGIONS).start().await;
    cluster.stop(2).await;
    cluster.set_own_flags(2, &["--role=read"]);
    cluster.spawn(2);
    assert_eq!(cluster.ended(2).await.code(), Some(1));
    let log = cluster.log(2);
    assert!(log.contains("a voter can't stop voting; remove it and add it again"), "{log}");
}
