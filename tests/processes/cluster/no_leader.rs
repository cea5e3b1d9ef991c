//! Tests of require-leader requests (`hasleader: true`) on a member that has no leader.

use std::process::Command;

use futures::{StreamExt, stream};
use orrery_proto::etcdserverpb::{
    LeaseKeepAliveRequest, PutRequest, RangeRequest, StatusRequest, WatchCreateRequest,
    WatchRequest, WatchResponse, kv_client::KvClient, lease_client::LeaseClient,
    maintenance_client::MaintenanceClient, watch_client::WatchClient, watch_request::RequestUnion,
};
use tokio::time::timeout;
use tonic::{Code, Request, Status, Streaming, transport::Channel};

use orrery_testkit::{
    members::Cluster,
    wait::{DEADLINE, expect, until},
};

fn require_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("hasleader", "true".parse().unwrap());
    request
}

fn range() -> RangeRequest {
    RangeRequest { key: "a".into(), serializable: true, ..RangeRequest::default() }
}

async fn watch(channel: &Channel, strict: bool) -> Result<Streaming<WatchResponse>, Status> {
    let create = WatchCreateRequest { key: "a".into(), ..WatchCreateRequest::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = stream::iter([request]).chain(stream::pending());
    let request = if strict { require_leader(requests) } else { Request::new(requests) };
    let mut responses = WatchClient::new(channel.clone()).watch(request).await?.into_inner();
    let created = responses.message().await?.expect("stream closed");
    assert!(created.created, "{created:?}");
    Ok(responses)
}

#[track_caller]
fn assert_no_leader<T>(label: &str, outcome: Result<T, Status>) {
    let status = outcome.err().unwrap_or_else(|| panic!("{label} succeeded"));
    let actual = (status.code(), status.message());
    assert_eq!(actual, (Code::Unavailable, "etcdserver: no leader"), "{label}");
}

/// Checks the surviving member's behaviour from quorum loss until recovery.
async fn check_leader_loss(keep_leader: bool) {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let survivor = if keep_leader { leader } else { (leader + 1) % 3 };
    let others: Vec<usize> = cluster.indices().into_iter().filter(|i| *i != survivor).collect();
    let channel = cluster.channel(survivor).await;
    let mut strict_watch = watch(&channel, true).await.unwrap();
    let mut plain_watch = watch(&channel, false).await.unwrap();
    let mut kv = KvClient::new(channel.clone());
    kv.range(require_leader(range())).await.expect("there is a leader");

    cluster.kill(&others);
    // The member detects the loss first, and closes open streams only later.
    let mut maintenance = MaintenanceClient::new(channel.clone());
    until("the member to detect the loss", async || {
        let leader = maintenance.status(StatusRequest {}).await.unwrap().into_inner().leader;
        expect(leader == 0, leader)
    })
    .await;
    assert_no_leader("a range", kv.range(require_leader(range())).await);
    assert_no_leader("a new watch", watch(&channel, true).await);
    let keep_alive = stream::pending::<LeaseKeepAliveRequest>();
    let result =
        LeaseClient::new(channel.clone()).lease_keep_alive(require_leader(keep_alive)).await;
    // An admitted stream would open, and be closed later.
    assert_no_leader("a keep-alive", result);

    let result = timeout(DEADLINE, strict_watch.message()).await.expect("watch not closed");
    assert_no_leader("the watch", result);

    // Without `hasleader`, requests wait for a leader until the request timeout.
    let put = PutRequest { key: "a".into(), ..PutRequest::default() };
    let linearizable = RangeRequest { serializable: false, ..range() };
    let mut other = kv.clone();
    let (put, read) = tokio::join!(other.put(put), kv.range(linearizable));
    let errors = [put.map(drop), read.map(drop)].map(|result| {
        let status = result.expect_err("there is no quorum");
        (status.code(), status.message().to_owned())
    });
    // etcd never accepts the proposal, so its deadline expires. Reads have a different error.
    let put_error = (Code::DeadlineExceeded, "context deadline exceeded".to_owned());
    let read_error = (Code::Unavailable, "etcdserver: request timed out".to_owned());
    assert_eq!(errors, [put_error, read_error]);

    // Without `hasleader`, local reads work and watches resume once there is a leader.
    kv.range(Request::new(range())).await.expect("local reads need no leader");
    watch(&channel, false).await.expect("a watch needs no leader");
    cluster.restart(&others).await.unwrap();
    cluster.client(survivor).await.put("a", "1", None).await.unwrap();
    let event = timeout(DEADLINE, plain_watch.message()).await.expect("watch did not resume");
    assert_eq!(event.unwrap().expect("stream closed").events.len(), 1);
    watch(&channel, true).await.expect("there is a leader");
}

#[tokio::test]
async fn isolated_follower_rejects_require_leader() {
    check_leader_loss(false).await;
}

#[tokio::test]
async fn isolated_leader_rejects_require_leader() {
    check_leader_loss(true).await;
}

#[tokio::test]
async fn snapshot_without_quorum_is_saved_only_as_stale() {
    let mut cluster = Cluster::start(3).await;
    cluster.kill(&[1, 2]);
    let file = cluster.data_dir(0).with_file_name("saved.db");
    let save = |flags: &[&str]| {
        let mut command = Command::new(orrery_testkit::orrery());
        command.args(["snapshot", "save", "--endpoints", &cluster.endpoint(0)]);
        command.arg(&file).args(flags).output().unwrap()
    };
    let refused = save(&[]);
    let error = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && error.contains("--allow-stale"), "{error}");
    assert!(!file.exists());

    let saved = save(&["--allow-stale"]);
    let output = String::from_utf8_lossy(&saved.stdout);
    assert!(saved.status.success() && output.contains("may lack acknowledged writes"), "{saved:?}");
    assert!(file.exists());
}
