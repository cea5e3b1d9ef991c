//! Middleware for every RPC: readiness and role checks, message size limits, deadlines and metrics.

mod compression;
mod fast_path;
mod frames;
mod operations;
mod read_ahead;
mod request;
mod response;

use std::{future::pending, pin::Pin, sync::Arc};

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
pub use self::fast_path::ShortWay;
use crate::{
    grpc::{
        Metrics, credentials,
        deadline::timeout,
        error::Refusal,
        method::{self, Access, Method},
        readiness::Readiness,
        require_leader, stats,
    },
    node::{self, Standing, Who},
    settings::Settings,
};

/// Rejects a caller that lacks the role that an RPC requires.
pub(crate) type LetIn =
    Arc<dyn Fn(Who, Standing) -> BoxFuture<'static, Result<(), node::Error>> + Send + Sync>;

/// Resolves with the reason when an RPC must be aborted.
type EndOfCall = Pin<Box<dyn Future<Output = Refusal> + Send>>;

pub(crate) struct Gate {
    pub(crate) readiness: Readiness,
    pub(crate) settings: Settings,
    pub(crate) metrics: Metrics,
    pub(crate) let_in: LetIn,
    /// Aborts long-lived RPCs, which would otherwise block shutdown forever.
    pub(crate) stopping: CancellationToken,
}

/// The axum middleware function.
pub(crate) async fn pass(State(gate): State<Arc<Gate>>, request: Request, next: Next) -> Response {
    if !is_grpc(&request) {
        return (StatusCode::NOT_FOUND, "404 page not found\n").into_response();
    }
    match method::position(request.uri().path()) {
        Some(position) => gate.call(position, request, next).await,
        None => Status::from(unknown(request.uri().path())).into_http(),
    }
}

impl Gate {
    async fn call(self: Arc<Self>, position: usize, request: Request, next: Next) -> Response {
        let method = &method::ALL[position];
        let call = response::Call::start(self.clone(), position, request.headers());
        if let Err(refusal) = self.readiness.check(method, request.headers()) {
            return call.answer(Status::from(refusal).into_http(), None);
        }
        if let Access::Needs(standing) = method.access {
            let who = credentials::of_call(request.headers(), request.extensions());
            if let Err(refusal) = (self.let_in)(who, standing).await {
                return call.answer(Status::from(refusal).into_http(), None);
            }
        }
        let encoding = match Encoding::of(request.headers()) {
            Ok(encoding) => encoding,
            Err(refusal) => return call.answer(Status::from(refusal).into_http(), None),
        };
        let mut end = self.end_of_call(method, request.headers());
        let answered =
            async { encoding.packed(self.serve(position, encoding, request, next).await) };
        let response = until(&mut end, answered).await;
        // A unary response is never aborted once it has started.
        call.answer(response, end.filter(|_| method.kind.is_stream()))
    }

    /// Wraps the request body in its limits and runs the handler.
    async fn serve(
        &self,
        position: usize,
        encoding: Encoding,
        request: Request,
        next: Next,
    ) -> Response {
        let method = &method::ALL[position];
        let limit = self.settings.message_bytes_max();
        let request = request.map(|mut body| {
            if method.kind == method::Kind::BidiStream {
                body = axum::body::Body::new(read_ahead::ReadAhead::new(body));
            }
            axum::body::Body::new(request::Limited::new(body, limit, &self.metrics, position))
        });
        let mut request = encoding.unpacked(request, limit);
        if method.is_txn() {
            request = match operations::bounded(request, &self.settings).await {
                Ok(request) => request,
                Err(status) => return status.into_http(),
            };
        }
        // The KV service logs its own RPCs, with request details.
        if method.is_endless() || method.service == stats::KV {
            return next.run(request).await;
        }
        let remote = credentials::remote(request.extensions());
        let told = stats::Call::start((method.service, method.name), remote);
        let response = next.run(request).await;
        told.end(self.settings.warning_unary_request_duration);
        response
    }

    /// Returns the abort signal, or `None` for a short-lived RPC without a deadline.
    fn end_of_call(&self, method: &Method, headers: &HeaderMap) -> Option<EndOfCall> {
        let timeout = timeout(headers);
        if timeout.is_none() && !method.is_endless() {
            return None;
        }
        let stopped = method.is_endless().then(|| self.stopping.clone().cancelled_owned());
        let needs_leader = method.kind.is_stream() && require_leader::is_asked(headers);
        let lost_leader = needs_leader.then(|| self.readiness.leadership.lost_leader());
        Some(Box::pin(async move {
            tokio::select! {
                () = if_any(stopped) => Refusal::Stopped,
                () = if_any(lost_leader) => Refusal::NoLeader,
                // Enforce the deadline here too, since the client may have vanished silently.
                () = if_any(timeout.map(sleep)) => Refusal::TooLate,
            }
        }))
    }
}

/// Awaits `handler`, or returns an error response if `abort` fires first.
async fn until(end: &mut Option<EndOfCall>, answered: impl Future<Output = Response>) -> Response {
    tokio::select! {
        biased;
        response = answered => response,
        Some(refusal) = OptionFuture::from(end.as_mut()) => Status::from(refusal).into_http(),
    }
}

async fn if_any(future: Option<impl Future<Output = ()>>) {
    match future {
        Some(future) => future.await,
        None => pending().await,
    }
}

/// Returns whether etcd would treat `request` as gRPC. All others go to the HTTP routes.
pub(crate) fn is_grpc<B>(request: &http::Request<B>) -> bool {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    request.version() == Version::HTTP_2
        && content_type.is_some_and(|it| it.as_bytes().starts_with(b"application/grpc"))
}

fn unknown(path: &str) -> Refusal {
    let (service, name) = method::names(path).unwrap_or((path, ""));
    let method = method::is_service(service).then(|| name.to_owned());
    Refusal::UnknownMethod { service: service.to_owned(), method }
}

#[cfg(test)]
mod tests;
