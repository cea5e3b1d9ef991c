//! The HTTP routes of a member: the JSON gateway, the web UI, health probes and metrics.

mod access;
mod debug;
mod exposition;
pub mod gateway;
mod gzip;
mod health;
mod metrics;
mod process;
mod ui;
mod waiting;
mod zero_metrics;

use std::sync::Arc;

use axum::{
    Json, Router,
    extract::Request,
    http::{HeaderValue, Method, StatusCode, header},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::any,
};

pub use self::{
    access::{Access, AllowList},
    debug::DebugRoutes,
    metrics::{Feature, Metrics},
    waiting::router as waiting_router,
};
use orrery_api::grpc::version;
use orrery_member::Node;
use orrery_requests::VersionInfo;
use orrery_tables::membership::Versions;

/// Options for the HTTP routes of a client URL.
#[derive(Clone, Debug)]
pub struct Options {
    pub access: Access,
    pub debug: DebugRoutes,
    /// The JSON gateway's request size limit in bytes. `None` disables the gateway.
    pub gateway_message_bytes_max: Option<usize>,
}

/// Builds the HTTP routes of a client URL, including the JSON gateway to `grpc`, the router from
/// [`orrery_api::grpc::build_routes`].
pub fn router(node: &Node, grpc: &Router, metrics: Arc<Metrics>, options: Options) -> Router {
    let status = node.status.clone();
    let routes = metrics_router(node, metrics)
        .merge(version_router(move || status.versions()))
        .merge(debug::router(node, options.debug))
        .merge(if node.settings.enable_ui { ui::router(node) } else { Router::new() })
        .fallback(not_found);
    let Some(bytes) = options.gateway_message_bytes_max else {
        return options.access.guard(routes, Arc::new(|| false));
    };
    let auth = node.auth.clone();
    // Fail closed if the auth state cannot be read. The RPC itself would fail too.
    let auth_enabled = move || auth.is_enabled().unwrap_or(true);
    let routes = routes.merge(gateway::router(grpc.clone(), bytes));
    options.access.guard(routes, Arc::new(auth_enabled))
}

/// Returns the HTTP routes of a gRPC-only URL: 404 for everything.
pub fn empty_router() -> Router {
    Router::new().fallback(not_found)
}

async fn not_found() -> Response {
    text(StatusCode::NOT_FOUND, "404 page not found\n".to_owned())
}

/// Returns the routes of a `--listen-metrics-urls` URL: health and metrics.
pub fn metrics_router(node: &Node, metrics: Arc<Metrics>) -> Router {
    health::router(health::checker(node), metrics.health()).merge(metrics::router(node, metrics))
}

fn version_router(versions: impl Fn() -> Versions + Clone + Send + Sync + 'static) -> Router {
    let handler = move || async move { Json(VersionInfo::new(version::SERVER, versions())) };
    get_only(Router::new().route("/version", any(handler)))
}

/// Restricts `router` to GET. As in etcd, even HEAD is rejected.
fn get_only(router: Router) -> Router {
    router.route_layer(middleware::from_fn(require_get))
}

async fn require_get(request: Request, next: Next) -> Response {
    if request.method() == Method::GET {
        return next.run(request).await;
    }
    let mut resp = text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n".to_owned());
    resp.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET"));
    resp
}

/// Builds a plain text response with content sniffing disabled.
fn text(status: StatusCode, text: String) -> Response {
    let mut response = (status, text).into_response();
    let nosniff = HeaderValue::from_static("nosniff");
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, nosniff);
    response
}

#[cfg(test)]
mod tests;
