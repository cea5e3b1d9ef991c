//! Middleware for every RPC: readiness and role checks, size and memory limits, deadlines and metrics.

mod compression;
mod fast_path;
mod frames;
mod operations;
mod request;
mod response;

use std::{
    future::pending,
    pin::{Pin, pin},
    sync::Arc,
};

use axum::{
    extract::{Request, State},
    http::{HeaderMap, StatusCode, Version, header},
    middleware::Next,
    response::{IntoResponse, Response},
};
use futures::future::{BoxFuture, OptionFuture};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use self::compression::Encoding;
pub use self::fast_path::FastPath;
use crate::grpc::{
    Metrics, credentials,
    deadline::timeout,
    error::RpcError,
    method::{self, Access, Method},
    readiness::Readiness,
    redirect::{RedirectScope, Redirection, StreamEnd, redirected},
    refused, request_log, require_leader, retry,
};
use crate::memory::CallMemory;
use orrery_requests::{PresentedCredentials, RequiredRole, observe};
use orrery_settings::Settings;

/// Rejects a caller that lacks the role that an RPC requires.
pub(crate) type AuthorizeFn = Arc<
    dyn Fn(
            PresentedCredentials,
            RequiredRole,
        ) -> BoxFuture<'static, Result<(), orrery_requests::Error>>
        + Send
        + Sync,
>;

/// The interceptor's part in auditing.
pub trait CallAudit: Send + Sync {
    /// Returns whether this member logs events.
    fn takes_events(&self) -> bool;

    /// Runs the handler of an administrative RPC, and attributes its commands to the caller.
    fn run(&self, method: &Method, request: Request, next: Next) -> BoxFuture<'_, Response>;
}

/// Resolves with the reason when an RPC must be aborted.
type AbortSignal = Pin<Box<dyn Future<Output = RpcError> + Send>>;

pub struct Interceptor {
    pub readiness: Readiness,
    pub settings: Settings,
    pub metrics: Metrics,
    pub authorize: AuthorizeFn,
    /// `None` in tests without a member.
    pub audit: Option<Box<dyn CallAudit>>,
    /// `None` if redirection is turned off.
    pub redirection: Option<Redirection>,
    /// Aborts long-lived RPCs, which would otherwise block shutdown forever.
    pub stopping: CancellationToken,
}

/// The axum middleware function.
pub async fn intercept(
    State(this): State<Arc<Interceptor>>,
    request: Request,
    next: Next,
) -> Response {
    if !is_grpc(&request) {
        return (StatusCode::NOT_FOUND, "404 page not found\n").into_response();
    }
    match method::index_of(request.uri().path()) {
        Some(index) => {
            let scope = this.redirect_scope(index, request.headers(), request.extensions());
            RedirectScope::run(scope, this.call(index, request, next)).await
        }
        None => Status::from(unknown_method(request.uri().path())).into_http(),
    }
}

impl Interceptor {
    async fn call(self: Arc<Self>, index: usize, mut request: Request, next: Next) -> Response {
        let method = &method::ALL[index];
        self.name_method(method, request.extensions_mut());
        let call = response::Call::start(self.clone(), index, request.headers());
        if method.is_lasting()
            && let Err(refusal) = CallMemory::of(request.extensions()).make_lasting(0)
        {
            return call.respond(refused(refusal).into_http(), None);
        }
        let redirection = self.redirection.as_ref().filter(|_| method.kind.is_stream());
        let stream_end = redirection.and_then(|r| r.stream_end(method, &mut request));
        let mut abort = self.abort_signal(method, request.headers(), stream_end);
        if let Err(err) = self.check_ready(method, request.headers(), &mut abort).await {
            return call.respond(Status::from(err).into_http(), None);
        }
        if let Access::Needs(role) = method.access {
            let creds = credentials::from_http(request.headers(), request.extensions());
            if let Err(err) = (self.authorize)(creds, role).await {
                return call.respond(Status::from(err).into_http(), None);
            }
        }
        let encoding = match Encoding::from_headers(request.headers()) {
            Ok(encoding) => encoding,
            Err(err) => return call.respond(Status::from(err).into_http(), None),
        };
        let compress = encoding.compressor(&request);
        let handler = async { compress(self.serve(index, encoding, request, next).await) };
        let response = or_abort(method, &mut abort, handler).await;
        // A unary response is never aborted once it has started.
        call.respond(response, abort.filter(|_| method.kind.is_stream()))
    }

    /// Returns the scope that tracks the effects of a call whose client may repeat it.
    fn redirect_scope(
        &self,
        index: usize,
        headers: &HeaderMap,
        extensions: &http::Extensions,
    ) -> Option<RedirectScope> {
        let method = &method::ALL[index];
        if method.kind.is_stream() || !retry::is_go_client(headers) {
            return None;
        }
        let redirectable =
            self.redirection.as_ref().and_then(|r| r.scope(method, headers, extensions));
        Some(redirectable.unwrap_or_default())
    }

    /// Makes the method's name available to audit events.
    fn name_method(&self, method: &Method, extensions: &mut http::Extensions) {
        if self.audit.as_ref().is_some_and(|audit| audit.takes_events()) {
            extensions.insert(credentials::MethodName(method.name));
        }
    }

    async fn run(&self, method: &Method, request: Request, next: Next) -> Response {
        match self.audit.as_ref().filter(|_| method.is_administrative()) {
            Some(audit) => audit.run(method, request, next).await,
            None => next.run(request).await,
        }
    }

    /// Checks that this member serves the RPC. As in etcd, an RPC waits for a starting member,
    /// because clients that start together with their cluster do not retry writes.
    async fn check_ready(
        &self,
        method: &Method,
        headers: &HeaderMap,
        abort: &mut Option<AbortSignal>,
    ) -> Result<(), RpcError> {
        match self.readiness.check(method, headers) {
            Err(RpcError::Starting) => tokio::select! {
                () = self.readiness.wait_started() => self.readiness.check(method, headers),
                () = self.stopping.cancelled() => Err(RpcError::Stopped),
                () = redirected() => Err(RpcError::Redirected),
                Some(err) = OptionFuture::from(abort.as_mut()) => Err(err),
            },
            Err(RpcError::NoLeader) => match &self.redirection {
                Some(redirection) if redirection.defers_no_leader(method, headers) => {
                    redirection.delay_rejection().await;
                    Err(RpcError::Redirected)
                }
                _ => Err(RpcError::NoLeader),
            },
            result => result,
        }
    }

    /// Wraps the request body in its limits and runs the handler.
    async fn serve(
        &self,
        index: usize,
        encoding: Encoding,
        request: Request,
        next: Next,
    ) -> Response {
        let method = &method::ALL[index];
        let limit = self.settings.message_bytes_max();
        let memory = CallMemory::of(request.extensions());
        let request = request.map(|body| {
            let body = request::LimitedBody::new(body, limit, &self.metrics, index, memory.clone());
            axum::body::Body::new(body)
        });
        let mut request = encoding.decompress(request, limit, method.request_expansion());
        if !method.bounds_its_response()
            && let Err(refusal) = memory.reserve(orrery_memory::limits::listing_bytes()).await
        {
            return refused(refusal).into_http();
        }
        if method.is_txn() {
            request = match operations::check_request(request, &self.settings).await {
                Ok(request) => request,
                Err(status) => return status.into_http(),
            };
        }
        // The KV service logs its own RPCs, with request details.
        if method.is_long_lived() || method.service == request_log::KV {
            return super::watch::body::attach(self.run(method, request, next).await);
        }
        let remote = credentials::remote(request.extensions());
        let log = request_log::RequestLog::start(method.service, method.name, remote);
        let slow = self.settings.warning_unary_request_duration;
        observe(pin!(self.run(method, request, next)), |_| log.end(slow)).await
    }

    /// Returns the abort signal, or `None` for a short-lived RPC without a deadline.
    fn abort_signal(
        &self,
        method: &Method,
        headers: &HeaderMap,
        stream_end: Option<StreamEnd>,
    ) -> Option<AbortSignal> {
        let timeout = timeout(headers);
        if timeout.is_none() && !method.is_long_lived() {
            return None;
        }
        let stopped = method.is_long_lived().then(|| self.stopping.clone().cancelled_owned());
        let needs_leader = method.kind.is_stream() && require_leader::is_required(headers);
        let lost_leader = needs_leader.then(|| self.readiness.leadership.lost_leader());
        Some(Box::pin(async move {
            tokio::select! {
                () = or_pending(stopped) => RpcError::Stopped,
                () = or_pending(lost_leader) => RpcError::NoLeader,
                () = or_pending(stream_end) => RpcError::Redirected,
                // Enforce the deadline here too, since the client may have vanished silently.
                () = or_pending(timeout.map(sleep)) => RpcError::DeadlineExceeded,
            }
        }))
    }
}

/// Awaits `handler`, or returns an error response if `abort` fires first. Must run in the call's
/// [`RedirectScope`], so that no client repeats an effect.
async fn or_abort(
    method: &Method,
    abort: &mut Option<AbortSignal>,
    handler: impl Future<Output = Response>,
) -> Response {
    let status = {
        let response = tokio::select! {
            biased;
            response = handler => response,
            Some(err) = OptionFuture::from(abort.as_mut()) => Status::from(err).into_http(),
        };
        let Some(status) = retry::unsafe_status(method, response.headers()) else {
            return response;
        };
        status
    };
    // Boxed to keep the future of every call small.
    Box::pin(retry::replace(method, status)).await
}

async fn or_pending(future: Option<impl Future<Output = ()>>) {
    match future {
        Some(future) => future.await,
        None => pending().await,
    }
}

/// Returns whether etcd would treat `request` as gRPC. All others go to the HTTP routes.
pub(crate) fn is_grpc<B>(request: &http::Request<B>) -> bool {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    request.version() == Version::HTTP_2
        && content_type.is_some_and(|v| v.as_bytes().starts_with(b"application/grpc"))
}

fn unknown_method(path: &str) -> RpcError {
    let (service, name) = method::split_path(path).unwrap_or((path, ""));
    let method = method::is_service(service).then(|| name.to_owned());
    RpcError::UnknownMethod { service: service.to_owned(), method }
}

#[cfg(test)]
mod tests;
