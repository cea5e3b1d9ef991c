//! The web UI at `/ui`: a cluster overview, a key browser and a key history page. All are
//! read-only and load no other resources. They require the root role while authentication is
//! enabled.

mod graphs;
mod history;
mod html;
mod keys;
mod migrations;
mod overview;
mod tenants;
mod timeline;

use std::sync::{Arc, LazyLock};

use axum::{
    Extension, Router,
    extract::{Query, RawQuery, Request, State},
    http::{StatusCode, header},
    middleware::{self, Next},
    response::{Html, IntoResponse, Redirect, Response},
    routing::any,
};
use base64::{Engine, engine::general_purpose::STANDARD};
use maud::Markup;
use serde::Deserialize;
use sha2::{Digest, Sha256};

use self::{graphs::Colours, overview::PageData};
use crate::{get_only, text};
use orrery_api::{compute, grpc::request_credentials};
use orrery_diagnosis::Observation;
use orrery_member::{Node, ServingMode};
use orrery_proto::{care::HistoryRequest, diagnosis::Depth, mark::now_ms};
use orrery_requests::{Error, Freshness};
use orrery_types::KeyRange;

const NOT_CAUGHT_UP: &str = "This member has not caught up with its cluster yet.\n";

/// Allows only the inline stylesheet and script, so that keys and values cannot inject active
/// content.
static CSP: LazyLock<String> = LazyLock::new(|| {
    format!(
        "default-src 'none'; script-src 'sha256-{}'; connect-src 'self'; style-src 'unsafe-inline'; \
         img-src data:; form-action 'self'; frame-ancestors 'none'; base-uri 'none'",
        STANDARD.encode(Sha256::digest(html::SCRIPT))
    )
});

pub(super) fn router(node: &Node) -> Router {
    let router = Router::new()
        .route("/ui", any(overview).layer(Extension(Arc::new(Colours::default()))))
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
        return text(StatusCode::SERVICE_UNAVAILABLE, NOT_CAUGHT_UP.to_owned());
    }
    if !matches!(node.status.serving_mode(), ServingMode::Full | ServingMode::Learner) {
        let message = "This member is a witness, which cannot check logins; ask another one.\n";
        return text(StatusCode::NOT_FOUND, message.to_owned());
    }
    if let Err(error) = node.router.migration.check_protected() {
        return text(StatusCode::FORBIDDEN, format!("{error}\n"));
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
            let mut keys =
                Vec::from(["key", "prefix"].map(|name| key(request.uri().query(), name)));
            keys.dedup();
            for key in keys.into_iter().filter(|key| !key.is_empty()) {
                node.admission.note_page(&creds, name, KeyRange::One(key.into())).await;
            }
            next.run(request).await
        }
        Err(orrery_requests::Error::Refused(reason)) => {
            text(StatusCode::SERVICE_UNAVAILABLE, reason + "\n")
        }
        Err(_) => {
            let challenge = (header::WWW_AUTHENTICATE, r#"Basic realm="Orrery", charset="UTF-8""#);
            let message = "This page requires the root role.\n".to_owned();
            ([challenge], text(StatusCode::UNAUTHORIZED, message)).into_response()
        }
    };
    let headers =
        [(header::CONTENT_SECURITY_POLICY, CSP.as_str()), (header::CACHE_CONTROL, "no-store")];
    for (name, value) in headers {
        response.headers_mut().insert(name, header::HeaderValue::from_static(value));
    }
    response
}

async fn overview(
    State(node): State<Node>,
    Extension(colours): Extension<Arc<Colours>>,
    RawQuery(query): RawQuery,
) -> Response {
    let Some(span) = graphs::span(&parameter(query.as_deref(), "span")) else {
        let names = graphs::SPANS.map(|(name, _)| name).join(", ");
        return text(StatusCode::BAD_REQUEST, format!("span must be one of {names}\n"));
    };
    let unix_ms = now_ms();
    let ((diagnosis, throughput), admin, members) = tokio::join!(
        node.diagnose(Depth::Cluster),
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
            colours: colours.assign(&recent),
            recent,
        })
    })
    .await
}

async fn keys(State(node): State<Node>, RawQuery(query): RawQuery) -> Response {
    if let Some(refusal) = refuse_unreliable_keys(&node) {
        return refusal;
    }
    let (prefix, from) = (key(query.as_deref(), "prefix"), parameter(query.as_deref(), "from"));
    let directory = node.admin.browse(prefix.clone().into(), from.into(), keys::ENTRIES_MAX).await;
    respond(directory, move |directory| keys::page(&prefix, &directory)).await
}

/// Refuses to show keys that may be older than before a restart, or that differ from the
/// majority's, as the gRPC API does.
fn refuse_unreliable_keys(node: &Node) -> Option<Response> {
    let message = if !node.status.has_caught_up() {
        NOT_CAUGHT_UP
    } else if node.admin.integrity.is_diverged() {
        "The keys of this member are corrupt; ask another one.\n"
    } else if node.router.check_readable().is_err() {
        "This standby is still copying its source.\n"
    } else {
        return None;
    };
    Some(text(StatusCode::SERVICE_UNAVAILABLE, message.to_owned()))
}

/// Returns the key in the parameter `name`, or else the one that was entered in the form.
fn key(query: Option<&str>, name: &str) -> Vec<u8> {
    let key = parameter(query, name);
    if key.is_empty() { orrery_values::unquote(&parameter(query, "q")) } else { key }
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
    if let Some(refusal) = refuse_unreliable_keys(&node) {
        return refusal;
    }
    let key = key(query.as_deref(), "key");
    if key.is_empty() {
        return Html(history::page(&key, None).into_string()).into_response();
    }
    let page = versions(&node, &key, before).await;
    respond(page, move |page| history::page(&key, Some(&page))).await
}

async fn versions(node: &Node, key: &[u8], before: i64) -> Result<history::Page, Error> {
    let read = |before| {
        node.admin.history(HistoryRequest { key: key.to_vec().into(), before }, Freshness::Any)
    };
    let history = read(before).await?;
    let older = match history.versions.last().and_then(|version| version.kv.as_ref()) {
        Some(oldest) => read(oldest.mod_revision).await?.versions.into_iter().next(),
        None => None,
    };
    Ok(history::Page { history, before, older: older.and_then(|version| version.kv) })
}

async fn respond<T: Send + 'static>(
    data: Result<T, Error>,
    render: impl FnOnce(T) -> Markup + Send + 'static,
) -> Response {
    match data {
        Ok(data) => Html(compute::run(move || render(data).into_string()).await).into_response(),
        Err(error) => text(StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")),
    }
}
