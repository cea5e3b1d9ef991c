//! Tests of read consistency levels: request metadata, defaults, response metadata, and reads
//! without a quorum. The simulation tests check the guarantees under faults.

use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use members::{Cluster, Setup};
use orrery_proto::{
    etcdserverpb::{
        AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest,
        PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest,
        auth_client::AuthClient, kv_client::KvClient, request_op, watch_client::WatchClient,
        watch_request::RequestUnion,
    },
    v3lockpb::{LockRequest, lock_client::LockClient},
};
use orrery_testkit::{
    http, members,
    wait::{expect, until},
};
use tonic::{Code, Request, Response, Status, metadata::MetadataMap, transport::Channel};

async fn kv(cluster: &Cluster, i: usize) -> KvClient<Channel> {
    KvClient::new(cluster.channel(i).await)
}

/// Wraps `message` in a request. `headers` is a comma-separated list of `name: value` metadata.
fn with<T>(message: T, headers: &str) -> Request<T> {
    let mut request = Request::new(message);
    for (name, value) in headers.split(", ").filter_map(|header| header.split_once(": ")) {
        let name: tonic::metadata::AsciiMetadataKey = name.parse().unwrap();
        request.metadata_mut().append(name, value.parse().unwrap());
    }
    request
}

fn get() -> RangeRequest {
    RangeRequest { key: "k".into(), ..RangeRequest::default() }
}

fn get_in_txn() -> TxnRequest {
    let get = RequestOp { request: Some(request_op::Request::RequestRange(get())) };
    TxnRequest { success: vec![get], ..TxnRequest::default() }
}

async fn put(kv: &mut KvClient<Channel>) -> i64 {
    let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
    kv.put(put).await.unwrap().into_inner().header.unwrap().revision
}

fn header<'a>(metadata: &'a MetadataMap, name: &str) -> Option<&'a str> {
    metadata.get(name).map(|value| value.to_str().unwrap())
}

#[track_caller]
fn assert_rejected<T: std::fmt::Debug>(resp: Result<Response<T>, Status>, code: Code, msg: &str) {
    let err = resp.unwrap_err();
    assert_eq!(err.code(), code, "{err}");
    assert!(err.message().contains(msg), "{err}");
}

async fn one_member(flags: &[String]) -> Cluster {
    let mut setup = Setup::new(1);
    setup.flags = flags.to_vec();
    setup.start().await
}

#[tokio::test]
async fn honors_level_and_reports_staleness() {
    let start = Instant::now();
    let cluster = one_member(&["--region=eastus".to_owned()]).await;
    let mut kv = kv(&cluster, 0).await;
    let revision = put(&mut kv).await;
    for headers in [
        "x-consistency: strong",
        "x-consistency: latest-committed",
        "x-max-staleness-ms: 5000",
        "x-consistency: bounded, x-max-staleness-revisions: 3",
        &format!("x-min-revision: {revision}"),
        "x-consistency: prefix",
        "x-ms-consistency-level: Eventual",
    ] {
        let range = kv.range(with(get(), headers)).await.unwrap();
        let txn = kv.txn(with(get_in_txn(), headers)).await.unwrap();
        let stream = kv.range_stream(with(get(), headers)).await.unwrap();
        for metadata in [range.metadata(), txn.metadata(), stream.metadata()] {
            let number = revision.to_string();
            assert_eq!(header(metadata, "x-applied-revision"), Some(number.as_str()), "{headers}");
            assert_eq!(header(metadata, "x-region"), Some("eastus"), "{headers}");
            assert_eq!(header(metadata, "x-leader-region"), Some("eastus"), "{headers}");
            let token = header(metadata, "x-ms-session-token").unwrap();
            assert!(token.ends_with(&format!(":0:{revision}")), "{token}");
            let staleness: u128 = header(metadata, "x-staleness-ms").unwrap().parse().unwrap();
            let is_current = headers.contains("strong") || headers.contains("committed");
            let max = if is_current { 0 } else { start.elapsed().as_millis() };
            assert!(staleness <= max, "{headers}: {staleness}");
            // The returned session token is valid for the next request.
            let mut session = with(get(), "x-consistency: session");
            session.metadata_mut().insert("x-ms-session-token", token.parse().unwrap());
            assert_eq!(kv.range(session).await.unwrap().into_inner().kvs.len(), 1);
        }
    }
    let plain = kv.range(get()).await.unwrap();
    assert!(plain.metadata().keys().all(|name| !format!("{name:?}").contains("x-")), "{plain:?}");
}

#[tokio::test]
async fn invalid_metadata_fails_reads_but_not_writes() {
    let cluster = one_member(&[]).await;
    let mut kv = kv(&cluster, 0).await;
    let revision = put(&mut kv).await;
    for (headers, code, msg) in [
        (
            "x-consistency: quorum",
            Code::InvalidArgument,
            "x-consistency: \"quorum\" is not a level",
        ),
        ("x-max-staleness-ms: soon", Code::InvalidArgument, "x-max-staleness-ms: \"soon\""),
        ("x-min-revision: -4", Code::InvalidArgument, "x-min-revision: \"-4\""),
        ("x-ms-session-token: abc:0:1", Code::FailedPrecondition, "of another cluster"),
        ("x-consistency: bounded", Code::InvalidArgument, "x-max-staleness-ms"),
    ] {
        assert_rejected(kv.range(with(get(), headers)).await, code, msg);
        assert_rejected(kv.txn(with(get_in_txn(), headers)).await, code, msg);
        assert_rejected(kv.range_stream(with(get(), headers)).await, code, msg);
        let mut watch = WatchClient::new(cluster.channel(0).await);
        let none = || stream::pending::<WatchRequest>();
        assert_rejected(watch.watch(with(none(), headers)).await, code, msg);
        let put = PutRequest { key: "k".into(), ..PutRequest::default() };
        kv.put(with(put, headers)).await.unwrap();
    }
    // The server's own timeout is longer than this deadline, so only one that is derived from the
    // deadline gives the specific error.
    until("the error for a future revision", async || {
        let mut future = with(get(), &format!("x-min-revision: {}", revision + 1000));
        future.set_timeout(Duration::from_secs(2));
        let err = kv.range(future).await.unwrap_err();
        let is_specific = err.message().contains("read session not available");
        expect(is_specific && err.code() == Code::Unavailable, err)
    })
    .await;
}

#[tokio::test]
async fn watch_stream_waits_for_session_revision() {
    let cluster = one_member(&[]).await;
    let mut kv = kv(&cluster, 0).await;
    let revision = put(&mut kv).await;
    let create = WatchCreateRequest { key: "k".into(), ..WatchCreateRequest::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let endpoint = cluster.endpoint(0);
    let watch = |headers: String| {
        let (create, endpoint) = (create.clone(), endpoint.clone());
        async move {
            let requests = stream::iter([create]).chain(stream::pending());
            let channel = Channel::from_shared(endpoint).unwrap().connect().await.unwrap();
            let mut client = WatchClient::new(channel);
            let mut responses = client.watch(with(requests, &headers)).await?.into_inner();
            responses.message().await
        }
    };
    let created = watch(format!("x-min-revision: {revision}")).await.unwrap().unwrap();
    assert!(created.created);
    let calls = async || http::metric(cluster.client_address(0), "grpc_server_started_total").await;
    let before = calls().await;
    let pending = tokio::spawn(watch(format!("x-min-revision: {}", revision + 1)));
    until("the stream to reach the member", async || expect(calls().await > before, "no call"))
        .await;
    assert!(!pending.is_finished());
    put(&mut kv).await;
    let created = pending.await.unwrap().unwrap().unwrap();
    assert_eq!(created.header.unwrap().revision, revision + 1);
}

#[tokio::test]
async fn listener_level_is_default_and_cap() {
    let mut cluster = Setup::new(1).prepare();
    let url = cluster.endpoint(0);
    let flag = format!("--listen-consistency={url}=bounded,max-staleness-ms=9000");
    cluster.set_flags(&[&flag]);
    cluster.restart(&[0]).await.unwrap();
    assert!(cluster.startup_log(0).await.contains("kube-apiserver needs strong"));
    let mut kv = kv(&cluster, 0).await;
    put(&mut kv).await;
    for headers in
        ["", "x-consistency: bounded", "x-max-staleness-ms: 9000", "x-consistency: prefix"]
    {
        let resp = kv.range(with(get(), headers)).await.unwrap();
        assert!(header(resp.metadata(), "x-staleness-ms").is_some(), "{headers}");
    }
    for headers in ["x-consistency: strong", "x-max-staleness-ms: 8999"] {
        let msg = "stronger than what this client gets here (bounded,max-staleness-ms=9000)";
        assert_rejected(kv.range(with(get(), headers)).await, Code::InvalidArgument, msg);
    }
    let committed = kv.range(with(get(), "x-consistency: latest-committed")).await.unwrap();
    assert_eq!(header(committed.metadata(), "x-staleness-ms"), Some("0"));
    // Locks ignore the consistency level.
    let mut locks = LockClient::new(cluster.channel(0).await);
    let lock = LockRequest { name: "l".into(), lease: 0 };
    locks.lock(with(lock, "x-consistency: eventual")).await.unwrap();
    // The gateway uses the same listener, and so the same cap.
    let request = http::Request {
        method: "POST",
        path: "/v3/kv/range",
        headers: vec![("Grpc-Metadata-X-Consistency".to_owned(), "strong".to_owned())],
        body: r#"{"key": "aw=="}"#,
        lines: usize::MAX,
    };
    let resp = http::send(cluster.client_address(0), &request).await;
    assert_eq!(resp.status, 400, "{resp:?}");
    let metrics = http::get(cluster.client_address(0), "/metrics").await.body;
    for line in
        ["orrery_reads_total{level=\"bounded\"} 3", "orrery_reads_total{level=\"prefix\"} 1"]
    {
        assert!(metrics.lines().any(|l| l == line), "{line}\n{metrics}");
    }
}

#[tokio::test]
async fn identity_has_own_default_level() {
    let cluster = one_member(&["--identity-consistency=reports=prefix".to_owned()]).await;
    let mut auth = AuthClient::new(cluster.channel(0).await);
    for name in ["root", "reports"] {
        let (user, role, name) = (name.to_owned(), "root".to_owned(), name.to_owned());
        let add = AuthUserAddRequest { name, password: "p".to_owned(), ..Default::default() };
        auth.user_add(add).await.unwrap();
        auth.user_grant_role(AuthUserGrantRoleRequest { user, role }).await.unwrap();
    }
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
    let mut kv = kv(&cluster, 0).await;
    for (name, is_weak) in [("root", false), ("reports", true)] {
        let login = AuthenticateRequest { name: name.to_owned(), password: "p".to_owned() };
        let token = auth.authenticate(login).await.unwrap().into_inner().token;
        let headers = format!("token: {token}");
        let resp = kv.range(with(get(), &headers)).await.unwrap();
        assert_eq!(header(resp.metadata(), "x-applied-revision").is_some(), is_weak, "{name}");
        let strong = kv.range(with(get(), &format!("{headers}, x-consistency: strong"))).await;
        assert_eq!(strong.is_err(), is_weak, "{name}: {strong:?}");
    }
}

#[tokio::test]
async fn weak_reads_work_without_quorum() {
    let start = Instant::now();
    let cluster = Cluster::start(3).await;
    let isolated = (cluster.leader().await + 1) % 3;
    let others: Vec<usize> = cluster.indices().into_iter().filter(|i| *i != isolated).collect();
    let mut kv = kv(&cluster, isolated).await;
    let revision = put(&mut kv).await;
    kv.range(with(get(), "x-max-staleness-ms: 600000")).await.unwrap();
    cluster.pause(&others);
    tokio::time::sleep(Duration::from_secs(2)).await;
    for headers in [
        "x-consistency: prefix",
        "x-consistency: eventual",
        "x-max-staleness-ms: 600000",
        &format!("x-min-revision: {revision}"),
    ] {
        // The other members are paused, so this read is served locally.
        let resp = kv.range(with(get(), headers)).await.unwrap();
        let staleness: u128 = header(resp.metadata(), "x-staleness-ms").unwrap().parse().unwrap();
        assert!(
            (2000..=start.elapsed().as_millis()).contains(&staleness),
            "{headers}: {staleness}"
        );
        assert_eq!(header(resp.metadata(), "x-leader-region"), None);
    }
    for (headers, msg) in [
        ("x-consistency: strong".to_owned(), "request timed out"),
        ("x-max-staleness-ms: 1000".to_owned(), "bounded read not available: this member's state"),
        (format!("x-min-revision: {}", revision + 1), "read session not available: revision"),
        ("x-consistency: prefix, hasleader: true".to_owned(), "no leader"),
    ] {
        assert_rejected(kv.range(with(get(), &headers)).await, Code::Unavailable, msg);
    }
    cluster.resume(&others);
    let bounded = async || kv.range(with(get(), "x-max-staleness-ms: 1000")).await;
    let resp = until("a bounded read", bounded).await;
    assert_eq!(resp.into_inner().kvs.len(), 1);
}
