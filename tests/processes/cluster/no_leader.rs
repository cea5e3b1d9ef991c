//! Tests of require-leader requests (`hasleader: true`) on a member that has no leader.

use std::time::{Duration, Instant};

use base::proto::etcdserverpb::{
    LeaseKeepAliveRequest, PutRequest, RangeRequest, StatusRequest, WatchCreateRequest,
    WatchRequest, WatchResponse, kv_client::KvClient, lease_client::LeaseClient,
    maintenance_client::MaintenanceClient, watch_client::WatchClient, watch_request::RequestUnion,
};
use tokio::time::{sleep, timeout};
use tonic::{Code, Request, Status, Streaming, transport::Channel};

use testkit::members::Cluster;

/// The default of `--election-timeout`.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// A member takes up to 2 election timeouts to detect the loss, and 3 to close streams. The rest is
/// slack for a busy machine.
const PATIENCE: Duration = Duration::from_secs(20);

fn asking<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("hasleader", "true".parse().unwrap());
    request
}

fn range() -> RangeRequest {
    RangeRequest { key: "a".into(), serializable: true, ..RangeRequest::default() }
}

async fn watch(channel: &Channel, asks: bool) -> Result<Streaming<WatchResponse>, Status> {
    let create = WatchCreateRequest { key: "a".into(), ..WatchCreateRequest::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = futures::StreamExt::chain(
        futures::stream::once(async { request }),
        futures::stream::pending(),
    );
    let request = if asks { asking(requests) } else { Request::new(requests) };
    let mut responses = WatchClient::new(channel.clone()).watch(request).await?.into_inner();
    let created = responses.message().await?.expect("stream closed");
    assert!(created.created, "{created:?}");
    Ok(responses)
}

#[track_caller]
fn assert_no_leader<T>(what: &str, outcome: Result<T, Status>) {
    let status = outcome.err().unwrap_or_else(|| panic!("{what} succeeded"));
    let answer = (status.code(), status.message());
    assert_eq!(answer, (Code::Unavailable, "etcdserver: no leader"), "{what}");
}

/// Checks the surviving member's behaviour from quorum loss until recovery.
async fn asks_for_a_leader_that_is_gone(leader_is_left: bool) {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let left = if leader_is_left { leader } else { (leader + 1) % 3 };
    let others: Vec<usize> = cluster.indices().into_iter().filter(|at| *at != left).collect();
    let channel = Channel::from_shared(cluster.endpoint(left)).unwrap().connect().await.unwrap();
    let mut asking_watch = watch(&channel, true).await.unwrap();
    let mut other_watch = watch(&channel, false).await.unwrap();
    let mut kv = KvClient::new(channel.clone());
    kv.range(asking(range())).await.expect("there is a leader");

    cluster.kill(&others);
    let begin = Instant::now();
    // The member detects the loss first, and closes open streams only later.
    let mut maintenance = MaintenanceClient::new(channel.clone());
    while maintenance.status(StatusRequest {}).await.unwrap().into_inner().leader != 0 {
        assert!(begin.elapsed() < PATIENCE, "leader loss not detected");
        sleep(Duration::from_millis(20)).await;
    }
    let asked = Instant::now();
    assert_no_leader("a range", kv.range(asking(range())).await);
    assert_no_leader("a new watch", watch(&channel, true).await);
    let keep_alive = futures::stream::pending::<LeaseKeepAliveRequest>();
    let kept = LeaseClient::new(channel.clone()).lease_keep_alive(asking(keep_alive)).await;
    let kept = match kept {
        Ok(mut stream) => stream.get_mut().message().await.map(drop),
        Err(status) => Err(status),
    };
    assert_no_leader("a keep-alive", kept);
    // An admitted stream would be closed only after 3 election timeouts.
    let limit = ELECTION_TIMEOUT * 5 / 2;
    assert!(asked.elapsed() < limit, "rejected only after {:?}", asked.elapsed());

    let ended = timeout(PATIENCE, asking_watch.message()).await.expect("watch not closed");
    assert_no_leader("the watch", ended);
    // Detection alone takes at most 2 election timeouts.
    let patience = begin.elapsed();
    assert!(patience > ELECTION_TIMEOUT * 5 / 2, "watch closed early, after {patience:?}");

    // Without `hasleader`, requests wait for a leader until the request timeout.
    let put = PutRequest { key: "a".into(), ..PutRequest::default() };
    let linearizable = RangeRequest { serializable: false, ..range() };
    let mut other = kv.clone();
    let (put, range_answer) = tokio::join!(other.put(put), kv.range(linearizable));
    let answers = [put.map(drop), range_answer.map(drop)].map(|answer| {
        let status = answer.expect_err("there is no quorum");
        (status.code(), status.message().to_owned())
    });
    // etcd never accepts the proposal, so its deadline expires. Reads have a different error.
    let not_proposed = (Code::DeadlineExceeded, "context deadline exceeded".to_owned());
    let not_read = (Code::Unavailable, "etcdserver: request timed out".to_owned());
    assert_eq!(answers, [not_proposed, not_read]);

    // Without `hasleader`, local reads work and watches resume once there is a leader.
    kv.range(Request::new(range())).await.expect("local reads need no leader");
    watch(&channel, false).await.expect("a watch needs no leader");
    cluster.restart(&others).await.unwrap();
    cluster.client(left).await.put("a", "1", None).await.unwrap();
    let heard = timeout(PATIENCE, other_watch.message()).await.expect("watch did not resume");
    assert_eq!(heard.unwrap().expect("stream closed").events.len(), 1);
    watch(&channel, true).await.expect("there is a leader");
}

#[tokio::test]
async fn a_follower_without_a_leader_refuses_who_asks_for_one() {
    asks_for_a_leader_that_is_gone(false).await;
}

#[tokio::test]
async fn a_leader_that_has_lost_the_others_refuses_who_asks_for_one() {
    asks_for_a_leader_that_is_gone(true).await;
}
