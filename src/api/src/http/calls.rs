//! Starts the calls of a connection. Each is charged to the connection's share of the memory
//! account here, whatever its protocol or route.

use std::{
    convert::Infallible,
    net::SocketAddr,
    pin::Pin,
    sync::{Arc, OnceLock},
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
    request_body::RequestBody, response_body::ResponseBody, unparsed::Parsed,
};
use crate::{
    grpc::{CertificateName, GrpcRoutes, is_grpc, method, refused},
    memory::{CallMemory, Priority},
};
use orrery_memory::{Charge, Class, Refusal, limits};

/// Memory of a header without its name and value, in bytes.
const HEADER_OVERHEAD: usize = 96;

/// Above the size of all metrics, in bytes.
const METRICS_BYTES: usize = 1 << 20;

/// An HTTP/1.1 request of up to this size does not enlarge the connection's read buffer.
const SMALL_REQUEST_BYTES: u64 = 32 << 10;

/// The largest size of that buffer, which hyper keeps until the connection closes.
const GROWN_BUFFER_BYTES: usize = 1 << 20;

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
    /// For [`GROWN_BUFFER_BYTES`].
    pub(super) buffer: OnceLock<Charge>,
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
        let closes_connection = !self.can_keep_buffer(&request, head_bytes);
        match CallMemory::open(share, priority(request.uri().path(), is_grpc), head_bytes) {
            Ok(call) => CallFuture {
                response: self.start(request, &call),
                call: Some(call),
                closes_connection,
            },
            Err(refusal) => {
                if !is_grpc {
                    drop(DrainOnDrop::new(request.into_body()));
                }
                let response = std::future::ready(refusal_response(refusal, is_grpc)).boxed();
                CallFuture { response, call: Some(CallMemory::unopened(share)), closes_connection }
            }
        }
    }
}

impl ConnService {
    fn start(
        &self,
        mut request: Request<Incoming>,
        call: &CallMemory,
    ) -> BoxFuture<'static, Response> {
        request.extensions_mut().insert(call.clone());
        if let Some(addr) = self.addr {
            request.extensions_mut().insert(ConnectInfo(addr));
        }
        if let Some(client) = &self.client {
            request.extensions_mut().insert(client.clone());
        }
        let has_permit = self.slot.has_permit() || is_probe(&request) || self.slot.try_acquire();
        let ListenerServices { grpc, http } = &self.services;
        let mut reserved_bytes = 0;
        let (router, request) = if is_grpc(&request) {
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
            (http, request.map(|body| Body::new(DrainOnDrop::new(body))))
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

    /// Returns whether the connection may stay open with the read buffer that `request` leaves.
    /// Such buffers get at most an eighth of the account.
    fn can_keep_buffer(&self, request: &Request<Incoming>, head_bytes: usize) -> bool {
        let body_bytes = request.body().size_hint().upper().unwrap_or(u64::MAX);
        if request.version() == Version::HTTP_2
            || body_bytes.max(head_bytes as u64) <= SMALL_REQUEST_BYTES
            || self.buffer.get().is_some()
        {
            return true;
        }
        let share = self.slot.share();
        share.account().has_plenty_for(share.account().size() / 8 + GROWN_BUFFER_BYTES)
            && share
                .charge(Class::Lasting, GROWN_BUFFER_BYTES)
                .is_ok_and(|charge| self.buffer.set(charge).is_ok())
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

/// Returns whether a request needs no RPC permit: the gRPC health check and all non-gateway HTTP.
fn is_probe(request: &Request<Incoming>) -> bool {
    let path = request.uri().path();
    if is_grpc(request) { path == "/grpc.health.v1.Health/Check" } else { !path.starts_with("/v3") }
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
