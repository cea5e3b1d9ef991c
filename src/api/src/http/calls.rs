//! Starts the calls of a connection. Each is charged to the connection's share of the memory
//! account here, whatever its protocol or route.

use std::{
    convert::Infallible,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use axum::{
    Json, Router,
    body::Body,
    extract::{ConnectInfo, Request},
    http::{HeaderMap, HeaderValue, StatusCode, Version, header},
    response::{IntoResponse, Response},
};
use futures::{FutureExt, future::BoxFuture};
use hyper::{
    body::{Body as _, Incoming},
    service::Service,
};
use tower::ServiceExt;

use super::{
    connection_limit::Slot, drain::DrainOnDrop, executor::Spawner, read_ahead::ReadAhead,
    request_body::RequestBody, response_body::ResponseBody, stream_tables::StreamTables,
    unparsed::Parsed,
};
use crate::{
    grpc::{CertificateName, GrpcRoutes, is_grpc, method, refused},
    memory::{CallMemory, Priority},
};
use orrery_memory::{Refusal, limits};

/// Memory of a header without its name and value, in bytes.
const HEADER_OVERHEAD: usize = 96;

/// Above the size of all metrics, in bytes.
const METRICS_BYTES: usize = 1 << 20;

/// Longer headers of HTTP/1.1 enlarge a buffer that hyper keeps until the connection closes.
const SMALL_HEAD_BYTES: usize = 32 << 10;

/// The services of a listener: gRPC, and HTTP routes for all other requests.
#[derive(Clone)]
pub struct ListenerServices {
    pub grpc: GrpcRoutes,
    pub http: Router,
}

impl From<Router> for ListenerServices {
    /// Serves both from one router.
    fn from(router: Router) -> ListenerServices {
        ListenerServices { grpc: router.clone().into(), http: router }
    }
}

/// The hyper service of one connection. Adds the client's address and certificate name, if any, to
/// each request.
pub(super) struct ConnService {
    pub(super) services: ListenerServices,
    pub(super) addr: Option<SocketAddr>,
    pub(super) client: Option<CertificateName>,
    pub(super) slot: Arc<Slot>,
    pub(super) spawner: Spawner,
    pub(super) parsed: Parsed,
    pub(super) tables: StreamTables,
}

/// The future of a call.
pub(super) struct CallFuture {
    response: BoxFuture<'static, Response>,
    /// Passes to the body of the response.
    call: Option<CallMemory>,
    closes_connection: bool,
}

impl Service<Request<Incoming>> for ConnService {
    type Response = Response<ResponseBody>;
    type Error = Infallible;
    type Future = CallFuture;

    fn call(&self, request: Request<Incoming>) -> CallFuture {
        self.parsed.note();
        let share = self.slot.share();
        let is_grpc = is_grpc(&request);
        let head_bytes = request.uri().path().len()
            + request.uri().query().map_or(0, str::len)
            + header_bytes(request.headers());
        let is_http2 = request.version() == Version::HTTP_2;
        let closes_connection = !is_http2 && head_bytes > SMALL_HEAD_BYTES;
        let priority = priority(request.uri().path(), is_grpc);
        let (response, call) = match CallMemory::open(share, priority, head_bytes) {
            Ok(call) => (self.start(request, is_grpc, &call), call),
            Err(refusal) => {
                let call = CallMemory::unopened(share);
                if !is_grpc {
                    drop(self.drained(request.into_body(), &call));
                }
                let response = std::future::ready(refusal_response(refusal, is_grpc));
                (response.boxed(), call)
            }
        };
        if is_http2 {
            self.tables.record_call();
        }
        CallFuture { response, call: Some(call), closes_connection }
    }
}

impl ConnService {
    fn start(
        &self,
        mut request: Request<Incoming>,
        is_grpc: bool,
        call: &CallMemory,
    ) -> BoxFuture<'static, Response> {
        request.extensions_mut().insert(call.clone());
        if let Some(addr) = self.addr {
            request.extensions_mut().insert(ConnectInfo(addr));
        }
        if let Some(client) = &self.client {
            request.extensions_mut().insert(client.clone());
        }
        let has_permit = self.slot.has_permit()
            || is_probe(request.uri().path(), is_grpc)
            || self.slot.try_acquire();
        let ListenerServices { grpc, http } = &self.services;
        let mut reserved_bytes = 0;
        let (router, request) = if is_grpc {
            let request = match grpc.fast_path.as_ref().filter(|_| has_permit) {
                Some(fast_path) => match fast_path.try_serve(request) {
                    Ok(response) => return response,
                    Err(request) => request,
                },
                None => request.map(Body::new),
            };
            (&grpc.router, request)
        } else {
            reserved_bytes = response_bytes(request.uri().path());
            request.extensions_mut().insert(self.parsed.clone());
            (http, request.map(|body| Body::new(self.drained(body, call))))
        };
        let request = self.charge_body(request, call);
        // Cloning a router only copies a pointer.
        let router = router.clone();
        let slot = (!has_permit).then(|| self.slot.clone());
        let call = call.clone();
        Box::pin(async move {
            if let Some(slot) = slot {
                slot.acquire().await;
            }
            if let Err(refusal) = call.reserve(reserved_bytes).await {
                return refusal_response(refusal, false);
            }
            let Ok(response) = router.oneshot(request).await;
            if reserved_bytes > 0 {
                call.reserve_at_most(response.body().size_hint().lower() as usize);
            }
            response
        })
    }

    fn drained(&self, body: Incoming, call: &CallMemory) -> DrainOnDrop<Incoming> {
        DrainOnDrop::new(body, call.clone(), self.parsed.clone())
    }

    fn charge_body(&self, request: Request, call: &CallMemory) -> Request {
        // hyper reads the body of an HTTP/1.1 request only when its handler does.
        let is_http2 = request.version() == Version::HTTP_2;
        request.map(|mut body| {
            if is_http2 {
                body = Body::new(ReadAhead::new(body, call.clone(), &self.spawner));
            }
            Body::new(RequestBody::new(body, call.clone(), self.parsed.clone()))
        })
    }
}

impl Future for CallFuture {
    type Output = Result<Response<ResponseBody>, Infallible>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut response = ready!(self.response.poll_unpin(cx));
        if self.closes_connection && response.status() != StatusCode::SWITCHING_PROTOCOLS {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        let call = self.call.take().expect("a future is not polled after it has completed");
        Poll::Ready(Ok(response.map(|body| ResponseBody::new(body, call))))
    }
}

fn header_bytes(headers: &HeaderMap) -> usize {
    headers.iter().map(|(name, value)| HEADER_OVERHEAD + name.as_str().len() + value.len()).sum()
}

fn priority(path: &str, is_grpc: bool) -> Priority {
    let is_essential = if is_grpc {
        method::is_essential(path)
    } else {
        is_health_route(path) || path == "/v3/lease/keepalive"
    };
    if is_essential { Priority::Essential } else { Priority::Normal }
}

fn is_health_route(path: &str) -> bool {
    matches!(path.split('/').nth(1), Some("health" | "livez" | "readyz" | "version"))
}

/// Returns the memory to reserve before an HTTP route runs. The gateway's RPCs reserve their own.
fn response_bytes(path: &str) -> usize {
    match path {
        "/metrics" => METRICS_BYTES,
        _ if path.starts_with("/v3") || is_health_route(path) => 0,
        _ => limits::listing_bytes(),
    }
}

/// Returns whether a request needs no RPC permit: the gRPC health check, that of `orrery status`,
/// and all non-gateway HTTP.
fn is_probe(path: &str, is_grpc: bool) -> bool {
    if is_grpc { method::is_probe(path) } else { !path.starts_with("/v3") }
}

/// Returns a gRPC status, or else an error in the format of the JSON gateway.
fn refusal_response(refusal: Refusal, is_grpc: bool) -> Response {
    let status = refused(refusal);
    if is_grpc {
        return status.into_http();
    }
    let error = serde_json::json!({"code": i32::from(status.code()), "message": status.message()});
    (StatusCode::SERVICE_UNAVAILABLE, Json(error)).into_response()
}
