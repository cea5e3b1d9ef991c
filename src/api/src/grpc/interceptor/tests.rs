//! Tests of the interceptor, in front of services that need no node.

use std::{future::poll_fn, time::Duration};

use axum::{Router, body::Body};
use hyper::body::{Body as _, Bytes};
use prometheus_client::registry::Registry;
use prost::Message;
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tower::ServiceExt;

use super::*;
use crate::grpc::{MetricsLevel, RpcResult, intercepted, require_leader::LeaderMonitor, routes};
use orrery_concurrency::watch;
use orrery_member::ServingMode;
use orrery_proto::v3lockpb::{
    LockRequest, LockResponse, UnlockRequest, UnlockResponse, lock_server,
};
use orrery_types::MemberId;

const CHECK: &str = "/grpc.health.v1.Health/Check";
const WATCH: &str = "/grpc.health.v1.Health/Watch";
const LOCK: &str = "/v3lockpb.Lock/Lock";

fn settings() -> Settings {
    Settings { max_request_bytes: 100, ..Settings::default() }
}

/// The interceptor in front of the health service, which has both unary and streaming RPCs.
struct Server {
    router: Router,
    metrics: Metrics,
    leader: watch::Sender<Option<MemberId>>,
    stopping: CancellationToken,
}

fn server_with(leader: Option<u64>, mode: ServingMode) -> Server {
    let metrics = Metrics::register(&mut Registry::default(), MetricsLevel::Basic);
    let stopping = CancellationToken::new();
    let (leader, receiver) = watch::channel(leader.map(MemberId));
    let readiness = Readiness {
        leadership: LeaderMonitor::new(receiver, || Duration::from_secs(1)),
        mode: Arc::new(move || mode),
    };
    let routes = routes(lock_server::methods(BusyLock.into()), &settings())
        .add_service(tonic_health::server::health_reporter().1);
    let interceptor = Interceptor {
        readiness,
        settings: settings(),
        metrics: metrics.clone(),
        authorize: Arc::new(|creds, role| {
            let allowed = role != RequiredRole::Root || creds.token.as_deref() == Some("root's");
            let outcome = if allowed { Ok(()) } else { Err(orrery_requests::Error::InvalidToken) };
            Box::pin(std::future::ready(outcome))
        }),
        audit: None,
        redirection: None,
        stopping: stopping.clone(),
    };
    Server { router: intercepted(routes, Arc::new(interceptor)), metrics, leader, stopping }
}

/// A lock service whose locks are never free. A call joins the queue, which is an effect.
struct BusyLock;

impl lock_server::Lock for BusyLock {
    async fn lock(&self, _: tonic::Request<LockRequest>) -> RpcResult<LockResponse> {
        orrery_requests::redirect::begin_effect();
        std::future::pending().await
    }

    async fn unlock(&self, _: tonic::Request<UnlockRequest>) -> RpcResult<UnlockResponse> {
        Ok(tonic::Response::new(UnlockResponse::default()))
    }
}

fn server() -> Server {
    server_with(Some(1), ServingMode::Full)
}

/// Builds a request with one message of the given length.
fn call(path: &str, message_bytes: usize) -> Request {
    let mut body = vec![0];
    body.extend(u32::try_from(message_bytes).unwrap().to_be_bytes());
    body.resize(body.len() + message_bytes, 0);
    if message_bytes > 0 {
        // Pad with the name of a nonexistent service.
        let mut message = HealthCheckRequest { service: "x".repeat(message_bytes) };
        while message.encoded_len() > message_bytes {
            message.service.pop();
        }
        body[5..].copy_from_slice(&message.encode_to_vec());
    }
    Request::builder()
        .method("POST")
        .version(Version::HTTP_2)
        .uri(path)
        .header(header::CONTENT_TYPE, "application/grpc")
        .body(Body::from(body))
        .unwrap()
}

fn with_header(mut request: Request, name: &'static str, value: &[u8]) -> Request {
    let value = axum::http::HeaderValue::from_bytes(value).unwrap();
    request.headers_mut().insert(name, value);
    request
}

impl Server {
    async fn send(&self, request: Request) -> Response {
        self.router.clone().oneshot(request).await.unwrap()
    }

    async fn status(&self, request: Request) -> (Code, String) {
        status(self.send(request).await).await
    }

    fn counts(&self, path: &str, code: Code) -> (u64, u64) {
        let counters = self.metrics.method(method::index_of(path).unwrap());
        (counters.started.get(), counters.handled(code).get())
    }
}

async fn status(response: Response) -> (Code, String) {
    let (parts, mut body) = response.into_parts();
    let mut headers = parts.headers;
    while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
        if let Ok(trailers) = frame.unwrap().into_trailers() {
            headers = trailers;
        }
    }
    let status = Status::from_header_map(&headers).expect("a status in headers or trailers");
    (status.code(), status.message().to_owned())
}

fn expect(code: Code, text: &str) -> (Code, String) {
    (code, text.to_owned())
}

#[tokio::test]
async fn serves_and_counts_rpc() {
    let server = server();
    assert_eq!(server.status(call(CHECK, 0)).await, expect(Code::Ok, ""));
    assert_eq!(server.counts(CHECK, Code::Ok), (1, 1));
    let counters = server.metrics.method(method::index_of(CHECK).unwrap());
    assert_eq!((counters.messages_received.get(), counters.messages_sent.get()), (1, 1));
    assert_eq!(server.metrics.received_bytes.get(), 5);
    assert_eq!(server.metrics.sent_bytes.get(), 7);
    assert_eq!(server.status(call(CHECK, 20)).await.0, Code::NotFound);
    assert_eq!(server.counts(CHECK, Code::NotFound), (2, 1));
}

#[tokio::test]
async fn rejects_unauthorized_caller_before_reading_body() {
    const DEFRAGMENT: &str = "/etcdserverpb.Maintenance/Defragment";
    let server = server();
    let rejected = expect(Code::Unauthenticated, "etcdserver: invalid auth token");
    assert_eq!(server.status(call(DEFRAGMENT, 0)).await, rejected);
    assert_eq!(server.counts(DEFRAGMENT, Code::Unauthenticated), (1, 1));
    let by_root = with_header(call(DEFRAGMENT, 0), "token", b"root's");
    assert_eq!(server.status(by_root).await.0, Code::Unimplemented, "passes the auth check");
}

#[tokio::test]
async fn counts_disconnect_as_canceled() {
    let server = server();
    let response = server.send(call(WATCH, 0)).await;
    assert_eq!(server.counts(WATCH, Code::Cancelled), (1, 0));
    drop(response);
    assert_eq!(server.counts(WATCH, Code::Cancelled), (1, 1));
}

#[tokio::test]
async fn rejects_oversized_message_by_prefix() {
    let server = server();
    let limit = settings().message_bytes_max();
    assert_eq!(server.status(call(CHECK, limit)).await.0, Code::NotFound);
    let text = format!("grpc: received message larger than max ({} vs. {limit})", limit + 1);
    let too_large = expect(Code::ResourceExhausted, &text);
    assert_eq!(server.status(call(CHECK, limit + 1)).await, too_large);
    assert_eq!(server.counts(CHECK, Code::ResourceExhausted), (2, 1));

    // The prefix alone is rejected, without waiting for the payload.
    let prefix = [&[0][..], &(u32::MAX).to_be_bytes()].concat();
    let request = call(CHECK, 0).map(|_| Body::from(prefix));
    let text = format!("grpc: received message larger than max ({} vs. {limit})", u32::MAX);
    assert_eq!(server.status(request).await, expect(Code::ResourceExhausted, &text));
}

#[tokio::test]
async fn require_leader_fails_without_leader() {
    let no_leader = expect(Code::Unavailable, "etcdserver: no leader");
    let server = server_with(None, ServingMode::Full);
    for path in [CHECK, WATCH] {
        let request = with_header(call(path, 0), "hasleader", b"true");
        assert_eq!(server.status(request).await, no_leader, "{path}");
    }
    assert_eq!(server.status(call(CHECK, 0)).await.0, Code::Ok);
    server.leader.send_replace(Some(MemberId(1)));
    assert_eq!(server.status(with_header(call(CHECK, 0), "hasleader", b"true")).await.0, Code::Ok);
}

#[tokio::test(start_paused = true)]
async fn require_leader_stream_closes_after_leader_loss() {
    let server = server();
    let strict = server.send(with_header(call(WATCH, 0), "hasleader", b"true")).await;
    let lenient = server.send(call(WATCH, 0)).await;
    server.leader.send_replace(None);
    let start = tokio::time::Instant::now();
    assert_eq!(status(strict).await, expect(Code::Unavailable, "etcdserver: no leader"));
    assert_eq!(start.elapsed().as_secs(), 3);
    let hour = Duration::from_secs(3600);
    assert!(tokio::time::timeout(hour, status(lenient)).await.is_err());
}

#[tokio::test]
async fn shutdown_closes_streams() {
    let server = server();
    let stream = server.send(call(WATCH, 0)).await;
    server.stopping.cancel();
    let stopped = expect(Code::Unavailable, "etcdserver: server stopped");
    assert_eq!(status(stream).await, stopped);
    assert_eq!(server.counts(WATCH, Code::Unavailable), (1, 1));
    assert_eq!(server.status(call(WATCH, 0)).await, stopped);
    assert_eq!(server.status(call(CHECK, 0)).await.0, Code::Ok);
}

#[tokio::test(start_paused = true)]
async fn blocked_lock_survives_leader_loss_but_not_shutdown() {
    let server = server();
    let request = with_header(call(LOCK, 0), "hasleader", b"true");
    let mut waiting = Box::pin(server.status(request));
    let hour = Duration::from_secs(3600);
    assert!(tokio::time::timeout(hour, &mut waiting).await.is_err());
    server.leader.send_replace(None);
    assert!(tokio::time::timeout(hour, &mut waiting).await.is_err());
    server.stopping.cancel();
    assert_eq!(waiting.await, expect(Code::Unavailable, "etcdserver: server stopped"));
    assert_eq!(server.counts(LOCK, Code::Unavailable), (1, 1));
    assert_eq!(server.status(call("/v3lockpb.Lock/Unlock", 0)).await.0, Code::Ok);
}

#[tokio::test(start_paused = true)]
async fn enforces_client_deadline() {
    let server = server();
    let expired = expect(Code::DeadlineExceeded, "context deadline exceeded");
    for path in [LOCK, WATCH] {
        let start = tokio::time::Instant::now();
        let request = with_header(call(path, 0), "grpc-timeout", b"2500m");
        assert_eq!(server.status(request).await, expired, "{path}");
        assert_eq!(start.elapsed().as_secs(), 2, "{path}");
        assert_eq!(server.counts(path, Code::DeadlineExceeded), (1, 1), "{path}");
    }
    // The client stalls in the middle of its request.
    let request = call("/etcdserverpb.KV/Txn", 0);
    let request =
        request.map(|_| Body::from_stream(futures::stream::pending::<Result<Bytes, Status>>()));
    assert_eq!(server.status(with_header(request, "grpc-timeout", b"1S")).await, expired);
    let request = with_header(call(CHECK, 0), "grpc-timeout", b"1S");
    assert_eq!(server.status(request).await.0, Code::Ok);
}

#[tokio::test(start_paused = true)]
async fn go_client_gets_no_deadline_error_after_an_effect() {
    let server = server();
    let request = with_header(call(LOCK, 0), "grpc-timeout", b"1S");
    let request = with_header(request, "user-agent", b"grpc-go/1.71.1");
    let timed_out = expect(Code::Unavailable, "etcdserver: request timed out");
    assert_eq!(server.status(request).await, timed_out);
    assert_eq!(server.counts(LOCK, Code::Unavailable), (1, 1));
}

#[tokio::test]
async fn compresses_response_to_compressed_request() {
    let server = server();
    let gzip = |request| with_header(request, "grpc-encoding", b"gzip");
    let response = server.send(gzip(call(CHECK, 20))).await;
    assert!(response.body().is_end_stream(), "a status in the headers must end the stream");
    assert_eq!(status(response).await.0, Code::NotFound, "uncompressed messages are accepted too");
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    std::io::Write::write_all(&mut encoder, b"\x0a\x01x").unwrap();
    let message = encoder.finish().unwrap();
    let message = [&[1, 0, 0, 0, message.len() as u8][..], &message].concat();
    let request = call(CHECK, 0).map(|_| Body::from(message));
    assert_eq!(server.status(gzip(request)).await.0, Code::NotFound, "there is no service x");
    let response = server.send(gzip(call(CHECK, 0))).await;
    assert_eq!(response.headers()["grpc-encoding"], "gzip");
    let plain = server.send(with_header(call(CHECK, 0), "grpc-accept-encoding", b"gzip")).await;
    assert!(!plain.headers().contains_key("grpc-encoding"), "request was not compressed");
    let unknown = with_header(call(CHECK, 0), "grpc-encoding", b"snappy");
    let text = "grpc: Decompressor is not installed for grpc-encoding \"snappy\"";
    assert_eq!(server.status(unknown).await, expect(Code::Unimplemented, text));
}

#[tokio::test]
async fn learner_serves_only_local_rpcs() {
    let server = server_with(Some(1), ServingMode::Learner);
    let rejected = expect(Code::FailedPrecondition, "etcdserver: rpc not supported for learner");
    for path in ["/etcdserverpb.KV/Put", "/etcdserverpb.Watch/Watch"] {
        assert_eq!(server.status(call(path, 0)).await, rejected, "{path}");
    }
    assert_eq!(server.status(call(CHECK, 0)).await.0, Code::Ok, "learners serve health checks");
    let served = method::ALL.iter().filter(|method| is_served(method, ServingMode::Learner));
    let served: Vec<&str> = served.map(|method| method.name).collect();
    let expected = [
        "Range",
        "Status",
        "Defragment",
        "Snapshot",
        "Show",
        "ForceRecover",
        "Diagnose",
        "Check",
        "Watch",
    ];
    assert_eq!(served, expected);
    assert!(method::ALL.iter().all(|method| is_served(method, ServingMode::Full)));
}

#[tokio::test]
async fn witness_serves_only_cluster_status() {
    let server = server_with(Some(1), ServingMode::Witness);
    let text = "etcdserver: this member is a witness, which holds no keys; ask another one";
    let rejected = expect(Code::Unavailable, text);
    for path in [CHECK, WATCH, "/etcdserverpb.KV/Range", "/etcdserverpb.Lease/LeaseGrant"] {
        assert_eq!(server.status(call(path, 0)).await, rejected, "{path}");
    }
    let served = method::ALL.iter().filter(|method| is_served(method, ServingMode::Witness));
    let served: Vec<&str> = served.map(|method| method.name).collect();
    assert_eq!(served, ["MemberList", "Status", "Show", "Diagnose"]);
}

#[tokio::test(start_paused = true)]
async fn starting_member_serves_only_diagnosis_and_recovery() {
    let server = server_with(Some(1), ServingMode::Starting);
    let text = "etcdserver: this member has not caught up with its cluster yet; ask another one";
    assert_eq!(server.status(call(LOCK, 0)).await, expect(Code::Unavailable, text));
    let served = method::ALL.iter().filter(|method| is_served(method, ServingMode::Starting));
    let served: Vec<&str> = served.map(|method| method.name).collect();
    assert_eq!(served, ["Show", "ForceRecover", "Diagnose", "Check", "Watch"]);
}

fn is_served(method: &Method, mode: ServingMode) -> bool {
    let leadership = LeaderMonitor::new(watch::channel(None).1, || Duration::from_secs(1));
    let readiness = Readiness { leadership, mode: Arc::new(move || mode) };
    readiness.check(method, &HeaderMap::new()).is_ok()
}

#[tokio::test]
async fn rejects_non_utf8_api_version() {
    let server = server();
    let invalid = with_header(call(CHECK, 0), "client-api-version", b"3\xff");
    let text = "etcdserver: invalid client api version";
    assert_eq!(server.status(invalid).await, expect(Code::InvalidArgument, text));
    let valid = with_header(call(CHECK, 0), "client-api-version", "3.7é".as_bytes());
    assert_eq!(server.status(valid).await.0, Code::Ok);
}

#[tokio::test]
async fn unknown_method_is_unimplemented() {
    let server = server();
    for (path, text) in [
        ("/etcdserverpb.Table/Lay", "unknown service etcdserverpb.Table"),
        ("/etcdserverpb.KV/Get", "unknown method Get for service etcdserverpb.KV"),
        ("/nonsense", "unknown service /nonsense"),
    ] {
        assert_eq!(server.status(call(path, 0)).await, expect(Code::Unimplemented, text));
    }
}

#[tokio::test]
async fn non_grpc_request_is_not_found() {
    let server = server();
    let mut http1 = call(CHECK, 0);
    *http1.version_mut() = Version::HTTP_11;
    let json = with_header(call(CHECK, 0), "content-type", b"application/json");
    for request in [http1, json] {
        assert_eq!(server.send(request).await.status(), StatusCode::NOT_FOUND);
    }
}

#[tokio::test]
async fn http_routes_coexist_with_services() {
    let mut server = server();
    let page = axum::routing::any(|| async { "a page" });
    server.router = Router::new().route("/page", page).merge(server.router);
    let get = |path| Request::get(path).body(Body::empty()).unwrap();
    assert_eq!(server.send(get("/page")).await.status(), StatusCode::OK);
    assert_eq!(server.send(get("/nonsense")).await.status(), StatusCode::NOT_FOUND);
    assert_eq!(server.status(call(CHECK, 0)).await.0, Code::Ok);
    assert_eq!(server.status(call("/nobody.Knows/It", 0)).await.0, Code::Unimplemented);
}

#[tokio::test]
async fn connection_survives_oversized_message() {
    let server = server();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let shutdown = CancellationToken::new();
    let listener = crate::http::Listener::Tcp(listener);
    let settings = crate::http::HttpConfig::from(&Settings::default());
    let services = server.router.clone().into();
    let limiter = crate::http::ConnectionLimiter::new(100);
    let serving = crate::http::serve(listener, services, settings, limiter, shutdown.clone());
    let serving = tokio::spawn(serving);
    let channel = tonic::transport::Endpoint::from_shared(url).unwrap().connect().await.unwrap();
    let mut client = tonic_health::pb::health_client::HealthClient::new(channel);
    let huge = HealthCheckRequest { service: "x".repeat(100 << 20) };
    let rejected = client.check(huge).await.unwrap_err();
    assert_eq!(rejected.code(), Code::ResourceExhausted);
    assert!(rejected.message().starts_with("grpc: received message larger than max (1048576"));
    assert!(client.check(HealthCheckRequest::default()).await.is_ok());
    assert!(server.metrics.received_bytes.get() < 4 << 20);
    shutdown.cancel();
    drop(client);
    serving.await.unwrap();
}
