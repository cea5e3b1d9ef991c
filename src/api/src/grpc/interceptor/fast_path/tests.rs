//! Checks that the fast path and the router produce identical responses and metrics.

use std::{convert::Infallible, future::poll_fn, time::Duration};

use futures::{StreamExt, stream};
use prometheus_client::{encoding::text, registry::Registry};
use tower::ServiceExt;

use super::*;
use crate::grpc::{
    Metrics, MetricsLevel, RpcResult, intercepted, kv::RangeStream, readiness::Readiness,
    require_leader::LeaderMonitor, routes,
};
use orrery_concurrency::watch;
use orrery_member::ServingMode;
use orrery_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, Compare, DeleteRangeRequest, DeleteRangeResponse,
    PutRequest, PutResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse, kv_server,
};
use orrery_requests::Error;
use orrery_settings::Settings;

/// A KV service whose methods variously return metadata, fail, hang, or return an empty response.
struct MockKv;

impl Kv for MockKv {
    type RangeStreamStream = RangeStream;

    async fn range(&self, request: tonic::Request<RangeRequest>) -> RpcResult<RangeResponse> {
        let count = request.get_ref().key.len() as i64;
        let mut resp = tonic::Response::new(RangeResponse { count, ..Default::default() });
        if let Some(token) = request.metadata().get("token") {
            resp.metadata_mut().insert("x-token", token.clone());
        }
        Ok(resp)
    }

    async fn range_stream(&self, _: tonic::Request<RangeRequest>) -> RpcResult<RangeStream> {
        Ok(tonic::Response::new(stream::empty().boxed()))
    }

    async fn put(&self, _: tonic::Request<PutRequest>) -> RpcResult<PutResponse> {
        Err(Error::Timeout.into())
    }

    async fn delete_range(
        &self,
        _: tonic::Request<DeleteRangeRequest>,
    ) -> RpcResult<DeleteRangeResponse> {
        std::future::pending().await
    }

    async fn txn(&self, _: tonic::Request<TxnRequest>) -> RpcResult<TxnResponse> {
        Ok(tonic::Response::new(Default::default()))
    }

    async fn compact(&self, _: tonic::Request<CompactionRequest>) -> RpcResult<CompactionResponse> {
        Ok(tonic::Response::new(Default::default()))
    }
}

/// A KV request. `None` in the body is a pause.
#[derive(Clone, Debug)]
struct Case {
    method: &'static str,
    header: (&'static str, &'static str),
    body: Vec<Option<Vec<u8>>>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Path {
    Fast,
    Router,
}

fn framed(message: &impl Message) -> Vec<u8> {
    let length = u32::try_from(message.encoded_len()).unwrap();
    [&[0][..], &length.to_be_bytes(), &message.encode_to_vec()].concat()
}

fn range(key_bytes: usize) -> Vec<u8> {
    framed(&RangeRequest { key: vec![b'k'; key_bytes].into(), ..Default::default() })
}

fn case(method: &'static str, parts: &[&[u8]]) -> Case {
    let body = parts.iter().map(|part| Some(part.to_vec())).collect();
    Case { method, header: ("token", "abc.7"), body }
}

/// Sends `case` to the `offered` path. Returns the path that served it, and the observable result:
/// the response and the metrics.
async fn run(case: Case, offered: Path) -> (Path, Vec<String>) {
    let mut registry = Registry::default();
    let (_leader, no_leader) = watch::channel(None);
    let interceptor = Arc::new(Interceptor {
        readiness: Readiness {
            leadership: LeaderMonitor::new(no_leader, || Duration::from_secs(1)),
            mode: Arc::new(|| ServingMode::Full),
        },
        settings: Settings { max_txn_ops: 1, ..Settings::default() },
        metrics: Metrics::register(&mut registry, MetricsLevel::Basic),
        authorize: Arc::new(|_, _| Box::pin(async { Ok(()) })),
        audit: None,
        redirection: None,
        stopping: Default::default(),
    });
    let parts = stream::iter(case.body).filter_map(async |part| {
        if part.is_none() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        part.map(Ok::<_, Infallible>)
    });
    let request = Request::post(format!("/etcdserverpb.KV/{}", case.method))
        .version(http::Version::HTTP_2)
        .header(CONTENT_TYPE, "application/grpc")
        .header(case.header.0, case.header.1);
    let request = request.body(Body::from_stream(parts)).unwrap();
    let attempt = match offered {
        Path::Fast => FastPath::new(interceptor.clone(), Arc::new(MockKv)).try_serve(request),
        Path::Router => Err(request),
    };
    let routes = routes(kv_server::methods(MockKv.into()), &interceptor.settings);
    let router = intercepted(routes, interceptor);
    let (path, response) = match attempt {
        Ok(response) => (Path::Fast, response.await),
        Err(request) => (Path::Router, router.oneshot(request).await.unwrap()),
    };
    let (head, mut body) = response.into_parts();
    // The router adds a length to an empty body, which HTTP/2 does not need.
    let headers = head.headers.iter().filter(|(name, _)| *name != "content-length");
    let mut output: Vec<String> = headers.map(|header| format!("{header:?}")).collect();
    while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
        output.push(format!("{frame:?}"));
    }
    drop(body);
    let mut metrics = String::new();
    text::encode(&mut metrics, &registry).unwrap();
    output.extend(metrics.lines().filter(|line| !line.ends_with(" 0")).map(str::to_owned));
    output.sort();
    (path, output)
}

async fn check(case: Case, expected: Path) {
    let (_, baseline) = run(case.clone(), Path::Router).await;
    assert_eq!(run(case.clone(), Path::Fast).await, (expected, baseline), "{case:?}");
}

#[tokio::test(start_paused = true)]
async fn complete_requests_take_fast_path() {
    let (small, empty) = (range(3), framed(&()));
    for case in [
        case("Range", &[&small]),
        case("Range", &[&small[..2], &[], &small[2..], &[]]),
        case("Put", &[&empty]),
        case("Txn", &[&empty]),
        Case { header: ("grpc-timeout", "2S"), ..case("DeleteRange", &[&empty]) },
    ] {
        check(case, Path::Fast).await;
    }
}

#[tokio::test(start_paused = true)]
async fn other_requests_fall_back_intact() {
    let (small, large) = (range(3), range(2 * BYTES_MAX));
    let late = vec![Some(small[..6].to_vec()), None, Some(small[6..].to_vec())];
    let many = framed(&TxnRequest { compare: vec![Compare::default(); 129], ..Default::default() });
    for case in [
        Case { body: late, ..case("Range", &[]) },
        case("Range", &large.chunks(16 << 10).collect::<Vec<_>>()),
        case("Range", &[]),
        case("Range", &[&small[..6]]),
        case("Range", &[&small, &small]),
        case("Range", &[&[1], &small[1..]]),
        case("Range", &[&[0, 0, 0, 0, 1, 0xff]]),
        case("Txn", &[&many]),
        case("Compact", &[&framed(&())]),
        Case { header: ("hasleader", "true"), ..case("Range", &[&small]) },
        Case { header: ("grpc-encoding", "gzip"), ..case("Range", &[&small]) },
    ] {
        check(case, Path::Router).await;
    }
}
