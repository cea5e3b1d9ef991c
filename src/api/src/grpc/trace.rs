//! Creates a span for each traced RPC. As in etcd, names and attributes follow the OpenTelemetry
//! conventions for gRPC.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use axum::{
    Router,
    body::Body,
    extract::{Request, State},
    middleware::{Next, from_fn_with_state},
    response::Response,
};
use http::HeaderMap;
use hyper::body::{Body as HttpBody, Bytes, Frame, SizeHint};
use tonic::{Code, Status};
use tracing::{Instrument, Span};

use super::method;
use orrery_telemetry::traces;

/// Adds the tracing layer; see [`super::GrpcRoutes::traced`]. With tracing disabled, the layer is
/// not installed at all.
pub(super) fn traced(services: Router, rate: u32) -> Router {
    services.layer(from_fn_with_state(rate, trace_rpc))
}

async fn trace_rpc(State(rate): State<u32>, request: Request, next: Next) -> Response {
    let Some(span) = start_span(&request, rate) else { return next.run(request).await };
    let response = next.run(request).instrument(span.clone()).await;
    // A trailers-only response has its status in the headers.
    if let Some(status) = Status::from_header_map(response.headers()) {
        record_status(&span, &status);
        traces::end(span);
        return response;
    }
    let send = span.in_scope(|| traces::child("answer"));
    response.map(|body| Body::new(TracedBody { body, call: Some(span), send }))
}

fn start_span(request: &Request, rate: u32) -> Option<Span> {
    let path = request.uri().path();
    method::index_of(path)?;
    let name = path.strip_prefix('/').unwrap_or(path);
    let span = traces::request_span(name, request.headers(), rate)?;
    traces::set(&span, "rpc.system.name", "grpc");
    traces::set(&span, "rpc.method", name.to_owned());
    Some(span)
}

/// Records the RPC's status. By the conventions, client errors do not mark the span as failed.
fn record_status(call: &Span, status: &Status) {
    traces::set(call, "rpc.response.status_code", code_name(status.code()));
    match status.code() {
        Code::Unknown
        | Code::DeadlineExceeded
        | Code::Unimplemented
        | Code::Internal
        | Code::Unavailable
        | Code::DataLoss => traces::set_failed(call, status.message()),
        Code::Ok
        | Code::Cancelled
        | Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::ResourceExhausted
        | Code::FailedPrecondition
        | Code::Aborted
        | Code::OutOfRange
        | Code::Unauthenticated => {}
    }
}

fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

/// A response body that ends the RPC's span when it completes or is dropped.
struct TracedBody {
    body: Body,
    /// `None` once the outcome is known.
    call: Option<Span>,
    /// The child span for sending the response.
    send: Span,
}

impl TracedBody {
    fn on_trailers(&mut self, trailers: &HeaderMap) {
        if let Some(status) = Status::from_header_map(trailers)
            && let Some(call) = self.call.take()
        {
            record_status(&call, &status);
            self.end(call);
        }
    }

    fn end(&mut self, call: Span) {
        // Child spans must end before their parent.
        traces::end(std::mem::replace(&mut self.send, Span::none()));
        traces::end(call);
    }
}

impl Drop for TracedBody {
    fn drop(&mut self) {
        if let Some(call) = self.call.take() {
            traces::set(&call, "rpc.response.status_code", code_name(Code::Cancelled));
            self.end(call);
        }
    }
}

impl HttpBody for TracedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && let Some(trailers) = frame.trailers_ref()
        {
            self.on_trailers(trailers);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
