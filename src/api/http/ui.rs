//! The web UI at `/ui`: a cluster overview, a key browser and a key history page. All are
//! read-only, run no scripts and load no other resources. They require the root role while
//! authentication is enabled.

mod graphs;
mod history;
mod html;
mod keys;
mod migrations;
mod overview;
mod tenants;
mod timeline;

use axum::{
    Router,
    extract::{Query, RawQuery, Request, State},
    http::{StatusCode, header},
    middleware::{self, Next},
    response::{Html, IntoResponse, Redirect, Response},
    routing::any,
};
use base64::{Engine, engine::general_purpose::STANDARD};
use serde::Deserialize;

use self::overview::PageData;
use crate::{
    compute,
    grpc::request_credentials,
    http::{get_only, text},
};
use base::{
    health::Observation,
    proto::{care::HistoryRequest, diagnosis::Depth, mark::now_ms},
    types::KeyRange,
};
use member::Node;
use node::{Error, Freshness};

/// Allows only the inline stylesheet, so that keys and values cannot inject active content.
const CSP: &str = "default-src 'none'; style-src 'unsafe-inline'; img-src data:; form-action 'self'; frame-ancestors 'none'";

pub(super) fn router(node: &Node) -> Router {
    let router = Router::new()
        .route("/ui", any(overview))
        .route("/ui/", any(async || Redirect::permanent("/ui")))
        .route("/ui/history", any(history))
        .route("/ui/keys", any(keys))
        .route_layer(middleware::from_fn_with_state(node.clone(), require_root));
    get_only(router.with_state(node.clone()))
}

/// Authenticates by client certificate or token, as for gRPC, or by HTTP Basic authentication.
async fn require_root(State(node): State<Node>, request: Request, next: Next) -> Response {
    // Until then, the store may hold keys but not yet the users that protect them.
    if !node.status.has_initial_state() {
        let message = "This member has not caught up with its cluster yet.\n".to_owned();
        return text(StatusCode::SERVICE_UNAVAILABLE, message);
    }
    let creds = request_credentials(request.headers(), request.extensions());
    let basic = creds
        .token
        .as_deref()
        .and_then(|token| STANDARD.decode(token.strip_prefix("Basic ")?).ok());
    let login = String::from_utf8(basic.unwrap_or_default()).unwrap_or_default();
    let (name, password) = login.split_once(':').unwrap_or_default();
    let mut response = match node.admission.require_root(&creds, name, password).await {
        Ok(()) => {
            // Both pages show the value of the one key that they are asked for.
            let keys = ["key", "prefix"].map(|name| parameter(request.uri().query(), name));
            for key in keys.into_iter().filter(|key| !key.is_empty()) {
                node.admission.note_page(&creds, name, KeyRange::One(key.into())).await;
            }
            next.run(request).await
        }
        Err(_) => {
            let challenge = (header::WWW_AUTHENTICATE, r#"Basic realm="Orrery", charset="UTF-8""#);
            let message = "This page requires the root role.\n".to_owned();
            ([challenge], text(StatusCode::UNAUTHORIZED, message)).into_response()
        }
    };
    let headers = [(header::CONTENT_SECURITY_POLICY, CSP), (header::CACHE_CONTROL, "no-store")];
    for (name, value) in headers {
        response.headers_mut().insert(name, header::HeaderValue::from_static(value));
    }
    response
}

async fn overview(State(node): State<Node>, RawQuery(query): RawQuery) -> Response {
    let Some(span) = graphs::span(&parameter(query.as_deref(), "span")) else {
        let names = graphs::SPANS.map(|(name, _)| name).join(", ");
        return text(StatusCode::BAD_REQUEST, format!("span must be one of {names}\n"));
    };
    let unix_ms = now_ms();
    let ((diagnosis, throughput), admin, members) = tokio::join!(
        Box::pin(node.diagnose(Depth::Cluster)),
        node.admin.overview(),
        Box::pin(node.admin.cluster_activity(span))
    );
    let (identity, status) = (node.identity, node.status.current());
    respond(admin, move |admin| {
        let observation = Observation::from_response(diagnosis, now_ms() / 1000);
        let (health, migrations) = (observation.assess(), observation.migrations);
        let throughput = throughput.unwrap_or_default();
        let recent = timeline::RecentActivity::new(unix_ms, span, members);
        overview::page(&PageData {
            identity,
            status,
            health,
            admin,
            throughput,
            migrations,
            recent,
        })
    })
    .await
}

async fn keys(State(node): State<Node>, RawQuery(query): RawQuery) -> Response {
    let [prefix, from] = ["prefix", "from"].map(|name| parameter(query.as_deref(), name));
    let directory = node.admin.browse(prefix.clone().into(), from.into(), keys::ENTRIES_MAX).await;
    respond(directory, move |directory| keys::page(&prefix, &directory)).await
}

/// Returns a query parameter, or nothing. `Query` would coerce a binary key to UTF-8.
fn parameter(query: Option<&str>, name: &str) -> Vec<u8> {
    let query = query.unwrap_or_default().replace('+', " ");
    let value = query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
    percent_encoding::percent_decode_str(value.unwrap_or_default()).collect()
}

#[derive(Deserialize)]
struct HistoryQuery {
    #[serde(default)]
    before: i64,
}

async fn history(
    State(node): State<Node>,
    Query(HistoryQuery { before }): Query<HistoryQuery>,
    RawQuery(query): RawQuery,
) -> Response {
    let key = parameter(query.as_deref(), "key");
    if key.is_empty() {
        return Html(history::page(&key, None)).into_response();
    }
    let req = HistoryRequest { key: key.clone().into(), before };
    let resp = node.admin.history(req, Freshness::Any).await;
    respond(resp, move |resp| history::page(&key, Some(&resp))).await
}

async fn respond<T: Send + 'static>(
    data: Result<T, Error>,
    render: impl FnOnce(T) -> String + Send + 'static,
) -> Response {
    match data {
        Ok(data) => Html(compute::run(move || render(data)).await).into_response(),
        Err(error) => text(StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")),
    }
}
