//! The web UI at `/ui`: a cluster overview and a key history page. Both are read-only, run no
//! scripts and load no other resources. They require the root role while authentication is enabled.

mod findings;
mod history;
mod html;
mod overview;
mod tenants;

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
    grpc::request_credentials,
    http::{get_only, text},
    node::{Error, Freshness, Node},
};
use base::proto::care::HistoryRequest;

/// Allows only the inline stylesheet, so that keys and values cannot inject active content.
const CSP: &str = "default-src 'none'; style-src 'unsafe-inline'; img-src data:; form-action 'self'; frame-ancestors 'none'";

pub(super) fn router(node: &Node) -> Router {
    let router = Router::new()
        .route("/ui", any(overview))
        .route("/ui/", any(async || Redirect::permanent("/ui")))
        .route("/ui/history", any(history))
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
        Ok(()) => next.run(request).await,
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

async fn overview(State(node): State<Node>) -> Response {
    let result = tokio::try_join!(
        node.regions.show(),
        node.admin.overview(),
        node.rate_limiter.show(Freshness::Any)
    );
    respond(result.map(|(regions, admin, throughput)| {
        let status = node.status.current();
        overview::page(&PageData { status, identity: node.identity, regions, admin, throughput })
    }))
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
    // Parsed by hand because `Query` would coerce a binary key to UTF-8.
    let query = query.unwrap_or_default().replace('+', " ");
    let key = query.split('&').find_map(|pair| pair.strip_prefix("key=")).unwrap_or_default();
    let key: Vec<u8> = percent_encoding::percent_decode_str(key).collect();
    if key.is_empty() {
        return respond(Ok(history::page(&key, None)));
    }
    let req = HistoryRequest { key: key.clone().into(), before };
    let resp = node.admin.history(req, Freshness::Any).await;
    respond(resp.map(|resp| history::page(&key, Some(&resp))))
}

fn respond(page: Result<String, Error>) -> Response {
    match page {
        Ok(page) => Html(page).into_response(),
        Err(error) => text(StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")),
    }
}
