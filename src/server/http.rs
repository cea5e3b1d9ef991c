//! The client listener. One port serves gRPC over HTTP/2, and the web UI, health probes and metrics
//! over HTTP/1.1 or HTTP/2, with or without TLS.

mod access;
mod authority;
mod coalesce;
mod connection_limit;
mod debug;
mod drain;
mod executor;
mod exposition;
mod gateway;
mod go_away;
mod gzip;
mod health;
mod metrics;
mod process;
mod serve;
mod socket;
mod ui;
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
    access::{Access, Allowed},
    connection_limit::Places,
    debug::Debug,
    metrics::{Feature, Metrics},
    serve::{Connections, Front, Fronts, Listener, TlsSource, serve},
};
use crate::{
    grpc::version,
    membership::Versions,
    node::{Node, VersionPage},
};

/// Options for the HTTP routes of a client URL.
#[derive(Clone, Debug)]
pub struct Options {
    pub access: Access,
    pub debug: Debug,
    /// The JSON gateway's request size limit in bytes. `None` disables the gateway.
    pub gateway_message_bytes_max: Option<usize>,
}

/// Builds the HTTP routes of a client URL, including the JSON gateway to `grpc`, the router from
/// [`crate::grpc::build_routes`].
pub fn router(node: &Node, grpc: &Router, metrics: Arc<Metrics>, options: Options) -> Router {
    let status = node.status.clone();
    let pages = metrics_router(node, metrics)
        .merge(version_page(move || status.versions()))
        .merge(debug::router(node, options.debug))
        .merge(if node.settings.enable_ui { ui::router(node) } else { Router::new() })
        .fallback(not_found);
    let Some(bytes) = options.gateway_message_bytes_max else {
        return options.access.guard(pages, Arc::new(|| false));
    };
    let credentials = node.credentials.clone();
    // Fail closed if the auth state cannot be read. The RPC itself would fail too.
    let refuses_names = move || credentials.is_enabled().unwrap_or(true);
    let pages = pages.merge(gateway::router(grpc.clone(), bytes));
    options.access.guard(pages, Arc::new(refuses_names))
}

/// Returns the HTTP routes of a gRPC-only URL: 404 for everything.
pub fn no_pages() -> Router {
    Router::new().fallback(not_found)
}

async fn not_found() -> Response {
    text(StatusCode::NOT_FOUND, "404 page not found\n".to_owned())
}

/// Returns the routes of a `--listen-metrics-urls` URL: health and metrics.
pub fn metrics_router(node: &Node, metrics: Arc<Metrics>) -> Router {
    health::pages(health::checker(node), metrics.health()).merge(metrics::page(node, metrics))
}

fn version_page(versions: impl Fn() -> Versions + Clone + Send + Sync + 'static) -> Router {
    let page = move || async move { Json(VersionPage::new(version::SERVER, versions())) };
    pages(Router::new().route("/version", any(page)))
}

/// Restricts `router` to GET. As in etcd, even HEAD is rejected.
fn pages(router: Router) -> Router {
    router.route_layer(middleware::from_fn(get_only))
}

async fn get_only(request: Request, next: Next) -> Response {
    if request.method() == Method::GET {
        return next.run(request).await;
    }
    let mut refusal = text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n".to_owned());
    refusal.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET"));
    refusal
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
