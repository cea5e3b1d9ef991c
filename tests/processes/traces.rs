//! Distributed tracing tests: members export spans over OTLP to a test collector.

mod collector;

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use orrery_proto::etcdserverpb::{
    PutRequest, PutResponse, RangeRequest, RangeResponse, kv_client::KvClient,
};
use tokio::net::{TcpListener, TcpSocket};
use tonic::transport::Channel;

use collector::{Collector, SpanData};
use orrery_testkit::{
    members::{Cluster, Setup},
    wait::{expect, until},
};

/// Trace and parent IDs from the W3C Trace Context example.
const TRACE: u128 = 0x0af7_6519_16cd_43dd_8448_eb21_1c80_319c;
const CALLER: u64 = 0xb7ad_6b71_6920_3331;

/// The sampling rate, per million, that records every trace.
const SAMPLE_ALL: u32 = 1_000_000;

fn flags(collector: SocketAddr, rate: u32) -> Vec<String> {
    vec![
        "--enable-distributed-tracing".to_owned(),
        format!("--distributed-tracing-address={collector}"),
        "--distributed-tracing-instance-id=one-of-us".to_owned(),
        format!("--distributed-tracing-sampling-rate={rate}"),
    ]
}

/// Starts a cluster that exports to `collector`. `rate` applies to requests without a sampling
/// decision from the caller.
async fn traced(size: usize, collector: SocketAddr, rate: u32, delay: Duration) -> Cluster {
    let mut setup = Setup::new(size).with_stable_leader();
    setup.flags = flags(collector, rate);
    // A standard OpenTelemetry variable, which etcd's exporter also honours.
    setup.environment.push(("OTEL_BSP_SCHEDULE_DELAY".to_owned(), delay.as_millis().to_string()));
    setup.start().await
}

async fn kv(cluster: &Cluster, i: usize) -> KvClient<Channel> {
    KvClient::connect(cluster.endpoint(i)).await.unwrap()
}

/// Wraps `message` in a request with a `traceparent` header.
fn with_trace<T>(message: T, trace: u128, is_sampled: bool) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    let flags = u8::from(is_sampled);
    let caller = format!("00-{trace:032x}-{CALLER:016x}-{flags:02x}");
    request.metadata_mut().insert("traceparent", caller.parse().unwrap());
    request
}

fn put(key: &str) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: "value".into(), ..Default::default() }
}

#[track_caller]
fn check_kinds(expected: &[(&SpanData, SpanKind)]) {
    for (span, kind) in expected {
        assert_eq!(span.kind(), *kind, "{}", span.name());
    }
}

/// Asserts that no span starts before its predecessor, even across processes.
#[track_caller]
fn check_order(chain: &[&SpanData]) {
    for pair in chain.windows(2) {
        let (before, after) = (pair[0].times(), pair[1].times());
        assert!(before.0 <= after.0, "{} after {}", pair[0].name(), pair[1].name());
        assert!(after.0 <= after.1, "{} ends before it begins", pair[1].name());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_put_is_one_trace_across_members() {
    let (collector, address) = Collector::start().await;
    let cluster = traced(3, address, 0, Duration::from_millis(20)).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let mut kv = kv(&cluster, follower).await;
    let response: PutResponse =
        kv.put(with_trace(put("one key"), TRACE, true)).await.unwrap().into_inner();
    assert!(response.header.is_some());

    let (local, remote) = (format!("m{follower}"), format!("m{leader}"));
    let caller = CALLER.to_be_bytes().to_vec();
    let call = collector.child(&local, "etcdserverpb.KV/Put", caller).await;
    let proposal = collector.child(&local, "put", call.id()).await;
    let reply = collector.child(&local, "answer", call.id()).await;
    let propose = collector.named(&remote, "propose").await;
    let forward = collector.parent(&propose).await;
    assert_eq!((forward.name(), forward.member()), ("forward", local.as_str()));
    assert_eq!(forward.parent(), proposal.id());
    let append = collector.child(&remote, "append", propose.id()).await;
    let apply = collector.child(&remote, "apply", append.id()).await;
    let replicate = collector
        .wait_for("replicate to the follower with its append".to_owned(), |s| {
            let is_child = |other: &SpanData| {
                other.name() == "append" && other.member() == local && other.parent() == s.id()
            };
            s.name() == "replicate"
                && s.parent() == append.id()
                && collector.all().iter().any(is_child)
        })
        .await;
    let local_append = collector.child(&local, "append", replicate.id()).await;
    let local_apply = collector.child(&local, "apply", local_append.id()).await;

    assert_eq!(collector.traces(), [TRACE.to_be_bytes().to_vec()].into());
    check_kinds(&[
        (&call, SpanKind::Server),
        (&proposal, SpanKind::Internal),
        (&reply, SpanKind::Internal),
        (&forward, SpanKind::Client),
        (&propose, SpanKind::Server),
        (&append, SpanKind::Internal),
        (&apply, SpanKind::Internal),
        (&replicate, SpanKind::Client),
        (&local_append, SpanKind::Server),
        (&local_apply, SpanKind::Internal),
    ]);
    check_order(&[&call, &proposal, &forward, &propose, &append, &apply]);
    check_order(&[&append, &replicate, &local_append, &local_apply, &reply]);
    assert!(local_apply.times().1 <= proposal.times().1, "apply must precede the response");
    assert!(reply.times().1 <= call.times().1);
    for (key, value) in [
        ("rpc.system.name", "grpc"),
        ("rpc.method", "etcdserverpb.KV/Put"),
        ("rpc.response.status_code", "OK"),
    ] {
        assert_eq!(call.attributes.get(key).map(String::as_str), Some(value), "{key}");
    }
    assert_eq!(proposal.attributes["key"], "one key");
    assert_eq!(append.attributes["raft.index"], local_append.attributes["raft.index"]);
    assert_eq!(call.resource["service.name"], "etcd");
    assert_eq!(call.resource["service.instance.id"], "one-of-us");
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_read_traces_read_index_on_leader() {
    let (collector, address) = Collector::start().await;
    let cluster = traced(3, address, 0, Duration::from_millis(20)).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let mut kv = kv(&cluster, follower).await;
    let range = RangeRequest { key: "a".into(), range_end: "b".into(), ..Default::default() };
    let _: RangeResponse = kv.range(with_trace(range, TRACE, true)).await.unwrap().into_inner();

    let (local, remote) = (format!("m{follower}"), format!("m{leader}"));
    let call = CALLER.to_be_bytes().to_vec();
    let call = collector.child(&local, "etcdserverpb.KV/Range", call).await;
    let range = collector.child(&local, "range", call.id()).await;
    let client = collector.child(&local, "read_index", range.id()).await;
    let server = collector.child(&remote, "read_index", client.id()).await;
    let wait = collector.child(&local, "wait_applied", range.id()).await;
    assert_eq!(server.kind(), SpanKind::Server);
    check_order(&[&call, &range, &client, &server]);
    check_order(&[&client, &wait]);
    assert_eq!((&*range.attributes["range_begin"], &*range.attributes["range_end"]), ("a", "b"));
    assert_eq!(collector.traces(), [TRACE.to_be_bytes().to_vec()].into());
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_without_tracing_propagates_context() {
    let (collector, address) = Collector::start().await;
    let mut cluster = Setup::new(3).with_stable_leader().start().await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    cluster.stop(follower).await;
    let flags = flags(address, 0);
    cluster.set_flags(&flags.iter().map(String::as_str).collect::<Vec<_>>());
    cluster.restart(&[follower]).await.unwrap();
    assert_eq!(cluster.leader().await, leader);
    let mut kv = kv(&cluster, follower).await;
    kv.put(with_trace(put("key"), TRACE, true)).await.unwrap();
    cluster.stop(follower).await;

    let local = format!("m{follower}");
    let call = CALLER.to_be_bytes().to_vec();
    let call = collector.child(&local, "etcdserverpb.KV/Put", call).await;
    let proposal = collector.child(&local, "put", call.id()).await;
    let append = collector.named(&local, "append").await;
    let forward = collector.parent(&append).await;
    assert_eq!((forward.name(), forward.parent()), ("forward", proposal.id()));
    collector.child(&local, "apply", append.id()).await;
    assert_eq!(append.kind(), SpanKind::Server);
    assert!(collector.all().iter().all(|s| s.member() == local));
}

#[tokio::test(flavor = "multi_thread")]
async fn rate_zero_records_only_sampled_callers() {
    let (collector, address) = Collector::start().await;
    let mut cluster = traced(1, address, 0, Duration::from_millis(20)).await;
    let mut kv = kv(&cluster, 0).await;
    for number in 0..20 {
        kv.put(put("nobody's")).await.unwrap();
        kv.put(with_trace(put("not recorded"), number + 1, false)).await.unwrap();
    }
    kv.put(with_trace(put("recorded"), TRACE, true)).await.unwrap();
    // Shutdown flushes all remaining spans.
    cluster.stop(0).await;
    assert_eq!(collector.traces(), [TRACE.to_be_bytes().to_vec()].into());
}

#[tokio::test(flavor = "multi_thread")]
async fn full_rate_traces_all_requests_and_flushes_on_stop() {
    let (collector, address) = Collector::start().await;
    let mut cluster = traced(1, address, SAMPLE_ALL, Duration::from_secs(3600)).await;
    let mut kv = kv(&cluster, 0).await;
    for _ in 0..10 {
        kv.put(put("key")).await.unwrap();
    }
    kv.put(put("")).await.expect_err("a put needs a key");
    assert!(collector.all().is_empty(), "exported before the batch delay");
    cluster.stop(0).await;
    assert!(!cluster.log(0).contains("otel."), "spans leaked into the log");
    let calls: Vec<SpanData> =
        collector.all().into_iter().filter(|s| s.name() == "etcdserverpb.KV/Put").collect();
    assert_eq!(calls.len(), 11);
    assert!(calls.iter().all(|call| call.parent().is_empty()));
    let failed =
        |call: &&SpanData| call.attributes["rpc.response.status_code"] == "INVALID_ARGUMENT";
    assert_eq!(calls.iter().filter(failed).count(), 1);
    let mut traces: Vec<_> = calls.iter().map(SpanData::trace).collect();
    traces.sort();
    traces.dedup();
    assert_eq!(traces.len(), 11);
}

/// The exporter's limits: spans in its queue, spans per export, and seconds per export.
const QUEUE_SPANS: u64 = 2048;
const BATCH_SPANS: u64 = 512;
const EXPORT_SECS: u64 = 10;

/// A put has at least these spans: the call, `put`, `append`, `apply` and `answer`.
const SPANS_PER_PUT: u64 = 5;

/// A member that waited for the collector would free one batch per export timeout. Its puts could
/// not get ahead of that rate, and its shutdown would take so long that it would be forced.
async fn check_nonblocking(collector: SocketAddr) -> Cluster {
    let start = Instant::now();
    let mut cluster = traced(1, collector, SAMPLE_ALL, Duration::from_millis(20)).await;
    let (kv, mut spans) = (kv(&cluster, 0).await, 0);
    until("more spans than the exporter can hold", async || {
        let puts = (0..100).map(async |_| kv.clone().put(put("key")).await.unwrap());
        spans += SPANS_PER_PUT * futures::future::join_all(puts).await.len() as u64;
        let exports = 2 + start.elapsed().as_secs() / EXPORT_SECS;
        expect(spans > QUEUE_SPANS + exports * BATCH_SPANS, spans)
    })
    .await;
    cluster.stop(0).await;
    assert!(!cluster.log(0).contains("shutdown timed out"), "{}", cluster.log(0));
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_collector_does_not_block() {
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let cluster = check_nonblocking(closed.local_addr().unwrap()).await;
    assert_eq!(cluster.log(0).matches("failed to export traces").count(), 1, "logged once");
}

#[tokio::test(flavor = "multi_thread")]
async fn unresponsive_collector_does_not_block() {
    let hung = TcpListener::bind("127.0.0.1:0").await.unwrap();
    check_nonblocking(hung.local_addr().unwrap()).await;
}
