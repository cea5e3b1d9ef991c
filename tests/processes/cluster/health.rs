//! The health state of real members: probes, redirection, `orrery status` and the log.

use std::{process::Command, time::Duration};

use futures::{StreamExt, channel::mpsc, stream};
use orrery_proto::etcdserverpb::{
    LeaseKeepAliveRequest, PutRequest, RangeRequest, WatchCreateRequest, WatchRequest,
    kv_client::KvClient, lease_client::LeaseClient, watch_client::WatchClient,
    watch_request::RequestUnion,
};
use serde_json::Value;
use tonic::{Code, Request, Status, transport::Channel};
use tonic_health::pb::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};

use super::stalls::one_stalling;
use orrery_testkit::{
    http,
    members::Cluster,
    wait::{DEADLINE, until},
};

const REDIRECTED: &str = "there is no connection available";
const READY: &str = "ready to serve client requests";

/// Connects as a client that follows redirections.
async fn go_channel(cluster: &Cluster, i: usize) -> Channel {
    let endpoint = Channel::from_shared(cluster.endpoint(i)).unwrap();
    endpoint.user_agent("grpc-go/1.70.0").unwrap().connect().await.unwrap()
}

async fn failed_put(mut client: KvClient<Channel>) -> Status {
    let mut request = Request::new(PutRequest { key: "refused".into(), ..PutRequest::default() });
    request.set_timeout(DEADLINE);
    client.put(request).await.unwrap_err()
}

async fn wait_for_probe(cluster: &Cluster, i: usize, path: &str, status: u16, text: &str) {
    until(path, async || {
        let response = http::get(cluster.client_address(i), path).await;
        let is_expected = response.status == status && response.body.contains(text);
        is_expected.then_some(()).ok_or(response.body)
    })
    .await;
}

async fn wait_for_grpc_health(cluster: &Cluster, service: &str, expected: ServingStatus) {
    until("gRPC health", async || {
        let channel = Channel::from_shared(cluster.endpoint(0)).unwrap().connect_lazy();
        let request = HealthCheckRequest { service: service.to_owned() };
        let response = HealthClient::new(channel).check(request).await;
        let status = response.map_err(|error| error.to_string())?.into_inner().status();
        (status == expected).then_some(()).ok_or(format!("{status:?}"))
    })
    .await;
}

/// Waits for a log line that contains all `parts`.
async fn wait_for_line(cluster: &Cluster, i: usize, parts: &[&str]) {
    let has_line = |log: &str| log.lines().any(|line| parts.iter().all(|part| line.contains(part)));
    cluster.wait_log_until(i, parts[0], has_line).await;
}

/// Stalls the leader m0 by a put of `trigger`, and then writes `backlog_mib`.
async fn check_stalled_leader(trigger: &str, backlog_mib: usize, condition: &str) {
    let Some(cluster) = Box::pin(one_stalling(0)).await else { return };
    cluster.client(1).await.put(trigger, "", None).await.unwrap();
    for _ in 0..backlog_mib {
        cluster.client(1).await.put("large", vec![0; 1 << 20], None).await.unwrap();
    }
    for i in [1, 2] {
        wait_for_line(&cluster, i, &["member health changed", r#""name":"m0""#, condition]).await;
        let cause = "leadership transfer: m0 does not";
        wait_for_line(&cluster, i, &["elected leader", r#""term":"#, cause]).await;
    }
    cluster.client(2).await.put("accepted", "", None).await.unwrap();
    wait_for_probe(&cluster, 0, "/readyz", 503, "disk").await;
    wait_for_probe(&cluster, 0, "/metrics", 200, &format!(r#"{{condition="{condition}"}} 1"#))
        .await;
    wait_for_grpc_health(&cluster, "", ServingStatus::NotServing).await;

    let status = failed_put(KvClient::new(go_channel(&cluster, 0).await)).await;
    assert_eq!((status.code(), status.message()), (Code::Unavailable, REDIRECTED));
    assert_eq!(cluster.client(1).await.get("refused", None).await.unwrap().count(), 0);

    until("the status", async || {
        let arguments = ["status", "-w", "json", "--endpoints", &cluster.endpoint(1)];
        let output =
            Command::new(orrery_testkit::orrery()).args(arguments).env_clear().output().unwrap();
        let json: Value = serde_json::from_slice(&output.stdout).unwrap();
        let mut findings = json["findings"].as_array().unwrap().iter();
        let is_named = findings.any(|finding| finding["code"] == "disk-stalled")
            && json["members"][0]["health"] == condition
            && json["failureTolerance"] == 0;
        is_named.then_some(()).ok_or(json.to_string())
    })
    .await;

    let arguments = ["upgrade", "check", "--endpoints", &cluster.endpoint(1)];
    let output =
        Command::new(orrery_testkit::orrery()).args(arguments).env_clear().output().unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(!output.status.success() && report.contains("m0 does not"), "{report}");
}

#[tokio::test]
async fn leader_with_stalled_apply_steps_down_and_redirects() {
    Box::pin(check_stalled_leader("stall-apply", 0, "apply-stalled")).await;
}

#[tokio::test]
async fn leader_with_stalled_log_steps_down_and_redirects() {
    // A stalled log is tolerated until writes accumulate.
    Box::pin(check_stalled_leader("stall-sync", 5, "log-stalled")).await;
}

/// The old leader cannot save its vote, so it never follows its successor.
#[tokio::test]
async fn move_leader_succeeds_on_a_leader_with_a_stalled_log() {
    let Some(cluster) = Box::pin(one_stalling(0)).await else { return };
    let mut client = cluster.client(1).await;
    let id = client.put("stall-sync", "", None).await.unwrap().header().unwrap().member_id();
    cluster.client(0).await.move_leader(id).await.unwrap();
    assert_eq!(client.status().await.unwrap().leader(), id);
}

#[tokio::test]
async fn restarted_member_is_live_but_not_ready_without_a_quorum() {
    let mut cluster = Cluster::start(3).await;
    cluster.kill(&[1, 2]);
    wait_for_line(&cluster, 0, &["quorum is unreachable", "m1", "m2"]).await;
    wait_for_line(&cluster, 0, &["lost leader", r#""cause":"#]).await;
    cluster.stop(0).await;
    cluster.set_flags(&["--enable-ui"]);
    cluster.spawn(0);
    wait_for_grpc_health(&cluster, "livez", ServingStatus::Serving).await;
    wait_for_grpc_health(&cluster, "", ServingStatus::NotServing).await;
    wait_for_probe(&cluster, 0, "/livez", 200, "ok").await;
    wait_for_probe(&cluster, 0, "/readyz", 503, "has not caught up").await;
    wait_for_probe(&cluster, 0, "/readyz?exclude=linearizable_read", 200, "ok").await;
    wait_for_probe(&cluster, 0, "/ui", 200, "m0").await;
    for page in ["/ui/keys", "/ui/history?key=a"] {
        wait_for_probe(&cluster, 0, page, 503, "has not caught up").await;
    }

    let mut client = KvClient::new(go_channel(&cluster, 0).await);
    let local = RangeRequest { key: "a".into(), serializable: true, ..RangeRequest::default() };
    assert_eq!(client.range(local).await.unwrap_err().message(), REDIRECTED);
    // Without a deadline, the delay of a redirection exceeds the limit for slow reads.
    let linearizable = RangeRequest { key: "a".into(), ..RangeRequest::default() };
    assert_eq!(client.range(linearizable).await.unwrap_err().message(), REDIRECTED);
    assert_eq!(failed_put(client).await.message(), REDIRECTED);
    let other_client = KvClient::new(cluster.channel(0).await);
    assert_ne!(failed_put(other_client).await.message(), REDIRECTED);
    let log = cluster.wait_process_log(0, "quorum is unreachable").await;
    assert!(!log.contains(READY), "{log}");

    cluster.restart(&[1]).await.unwrap();
    wait_for_grpc_health(&cluster, "", ServingStatus::Serving).await;
    wait_for_probe(&cluster, 0, "/readyz", 200, "ok").await;
    let log = cluster.startup_log(0).await;
    assert!(!log.contains(REDIRECTED), "a redirection was logged as a slow request");
}

/// A watch that the old leader has ended may be reopened on a member that waits for the election.
#[tokio::test]
async fn require_leader_stream_is_redirected_during_an_election() {
    let mut cluster = Cluster::start(3).await;
    cluster.kill(&[0, 1, 2]);
    cluster.set_flags(&["--election-timeout=50000", "--initial-election-tick-advance=false"]);
    for i in [0, 1] {
        cluster.spawn(i);
    }
    wait_for_grpc_health(&cluster, "livez", ServingStatus::Serving).await;
    let mut request = Request::new(stream::pending());
    request.metadata_mut().insert("hasleader", "true".parse().unwrap());
    let status = WatchClient::new(go_channel(&cluster, 0).await).watch(request).await.unwrap_err();
    assert_eq!(status.message(), REDIRECTED);
}

/// Without the notification, the client would resume below the compaction and lose the watch.
#[tokio::test]
async fn watcher_idle_across_a_compaction_gets_progress_before_redirection() {
    let mut cluster = Cluster::start(3).await;
    let creates = [(1, "idle"), (2, "busy")].map(|(watch_id, key)| {
        let create = WatchCreateRequest { watch_id, key: key.into(), ..Default::default() };
        WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
    });
    let mut watch = WatchClient::new(go_channel(&cluster, 0).await);
    let mut responses = watch.watch(stream::iter(creates)).await.unwrap().into_inner();
    for _ in 0..2 {
        assert!(responses.message().await.unwrap().unwrap().created);
    }
    let mut client = cluster.client(0).await;
    let revision = client.put("busy", "", None).await.unwrap().header().unwrap().revision();
    assert_eq!(responses.message().await.unwrap().unwrap().watch_id, 2);
    client.put("other", "", None).await.unwrap();
    client.compact(revision, None).await.unwrap();

    cluster.kill(&[1, 2]);
    let progress = responses.message().await.unwrap().unwrap();
    assert_eq!((progress.watch_id, progress.header.unwrap().revision), (1, revision + 1));
    assert_eq!(responses.message().await.unwrap_err().message(), REDIRECTED);
}

/// A stream that ended early would drop the renewals that a distant leader has not answered yet.
#[tokio::test]
async fn new_keep_alive_stream_stays_on_a_member_that_reaches_the_leader() {
    let Some(cluster) = Box::pin(one_stalling(1)).await else { return };
    let mut client = cluster.client(2).await;
    let id = client.lease_grant(600, None).await.unwrap().id();
    client.put("stall-apply", "", None).await.unwrap();
    wait_for_line(&cluster, 2, &["member health changed", "apply-stalled"]).await;
    let leases = LeaseClient::new(go_channel(&cluster, 0).await);
    until("ten renewals on one stream", async || {
        let (requests, received) = mpsc::unbounded();
        let opened = leases.clone().lease_keep_alive(received).await;
        let mut responses = opened.map_err(|error| error.to_string())?.into_inner();
        for _ in 0..10 {
            requests.unbounded_send(LeaseKeepAliveRequest { id }).map_err(|e| e.to_string())?;
            assert_eq!(responses.next().await.unwrap().map_err(|e| e.to_string())?.ttl, 600);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok::<_, String>(())
    })
    .await;
}
