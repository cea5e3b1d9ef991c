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

use crate::{
    grpc::who_calls,
    http::{pages, text},
    node::{Error, Freshness, Node},
};
use base::proto::care::HistoryRequest;

/// Allows only the inline stylesheet, so that keys and values cannot inject active content.
const POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; img-src data:; form-action 'self'; frame-ancestors 'none'";

pub(super) fn router(node: &Node) -> Router {
    let router = Router::new()
        .route("/ui", any(overview))
        .route("/ui/", any(async || Redirect::permanent("/ui")))
        .route("/ui/history", any(history))
        .route_layer(middleware::from_fn_with_state(node.clone(), for_root));
    pages(router.with_state(node.clone()))
}

/// Authenticates by client certificate or token, as for gRPC, or by HTTP Basic authentication.
async fn for_root(State(node): State<Node>, request: Request, next: Next) -> Response {
    let who = who_calls(request.headers(), request.extensions());
    let basic =
        who.token.as_deref().and_then(|it| STANDARD.decode(it.strip_prefix("Basic ")?).ok());
    let login = String::from_utf8(basic.unwrap_or_default()).unwrap_or_default();
    let (name, password) = login.split_once(':').unwrap_or_default();
    let mut response = match node.admission.require_root(&who, name, password).await {
        Ok(()) => next.run(request).await,
        Err(_) => {
            let refusal = text(
                StatusCode::UNAUTHORIZED,
                "This page requires the root role.\n".to_owned(),
            );
            ([(header::WWW_AUTHENTICATE, r#"Basic realm="Orrery", charset="UTF-8""#)], refusal)
                .into_response()
        }
    };
    for (name, value) in
        [(header::CONTENT_SECURITY_POLICY, POLICY), (header::CACHE_CONTROL, "no-store")]
    {
        response.headers_mut().insert(name, header::HeaderValue::from_static(value));
    }
    response
}

async fn overview(State(node): State<Node>) -> Response {
    let found = tokio::try_join!(
        node.regions.show(),
        node.care.overview(),
        node.throughput.show(Freshness::Any)
    );
    answer(found.map(|(regions, care, throughput)| {
        overview::page(&overview::Found {
            status: node.status.now(),
            identity: node.identity,
            regions,
            care,
            throughput,
        })
    }))
}

#[derive(Deserialize)]
struct Asked {
    #[serde(default)]
    before: i64,
}

async fn history(
    State(node): State<Node>,
    Query(Asked { before }): Query<Asked>,
    RawQuery(query): RawQuery,
) -> Response {
    // Parsed by hand because `Query` would coerce a binary key to UTF-8.
    let query = query.unwrap_or_default().replace('+', " ");
    let key = query.split('&').find_map(|pair| pair.strip_prefix("key=")).unwrap_or_default();
    let key: Vec<u8> = percent_encoding::percent_decode_str(key).collect();
    if key.is_empty() {
        return answer(Ok(history::page(&key, None)));
    }
    let asked = HistoryRequest { key: key.clone().into(), before };
    let found = node.care.history(asked, Freshness::Any).await;
    answer(found.map(|found| history::page(&key, Some(&found))))
}

fn answer(page: Result<String, Error>) -> Response {
    match page {
        Ok(page) => Html(page).into_response(),
        Err(error) => text(StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")),
    }
}
