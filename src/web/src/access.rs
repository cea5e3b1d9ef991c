//! Middleware for all non-gRPC requests: `--host-whitelist`, `--cors` and path normalization.
//! Hand-written to behave as etcd's access controller and Go's `http.ServeMux` do.

use std::{collections::BTreeSet, sync::Arc};

use axum::{
    Router,
    extract::{Request, State},
    http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header},
    response::{IntoResponse, Response},
};
use tower::ServiceExt;

use crate::text;
use orrery_api::grpc::CertificateName;

/// A set of allowed names, or a wildcard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AllowList {
    #[default]
    Any,
    Only(BTreeSet<String>),
}

impl AllowList {
    /// Builds the set from a flag's values. `*` or an empty list allows every name.
    pub fn new(names: impl IntoIterator<Item = String>) -> Self {
        let names: BTreeSet<String> = names.into_iter().collect();
        if names.is_empty() || names.contains("*") { Self::Any } else { Self::Only(names) }
    }

    fn allows(&self, name: &str) -> bool {
        match self {
            Self::Any => true,
            Self::Only(names) => names.contains(name),
        }
    }
}

/// The CORS and host restrictions of a listener.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// `--cors`: the origins that may read responses in a browser.
    pub origins: AllowList,
    /// `--host-whitelist`: the host names accepted without TLS. Defends against DNS rebinding,
    /// where the request names the attacker's host.
    pub hosts: AllowList,
}

impl Access {
    /// Disables the host check, for TLS listeners, where the certificate authenticates the name.
    #[must_use]
    pub fn with_any_host(self) -> Access {
        Access { hosts: AllowList::Any, ..self }
    }

    /// Wraps `routes` in the checks. `auth_enabled` is called only for clients with a common name.
    pub(super) fn guard(self, routes: Router, auth_enabled: AuthEnabledFn) -> Router {
        let guard = Guard { access: self, routes, auth_enabled };
        Router::new().fallback(check_access).with_state(Arc::new(guard))
    }

    fn origin(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        match &self.origins {
            AllowList::Any => Some(HeaderValue::from_static("*")),
            AllowList::Only(_) => {
                let origin = headers.get(header::ORIGIN)?;
                self.origins.allows(origin.to_str().ok()?).then(|| origin.clone())
            }
        }
    }
}

/// Returns whether authentication is enabled. If so, the gateway rejects clients that present a
/// common name, because it uses only tokens and they might expect otherwise.
pub(super) type AuthEnabledFn = Arc<dyn Fn() -> bool + Send + Sync>;

struct Guard {
    access: Access,
    routes: Router,
    auth_enabled: AuthEnabledFn,
}

async fn check_access(State(guard): State<Arc<Guard>>, mut request: Request) -> Response {
    let Guard { access, routes, auth_enabled } = guard.as_ref();
    if let Some(uri) = rewrite_v3beta(request.uri()) {
        *request.uri_mut() = uri;
    }
    let host = host(&request);
    if !access.hosts.allows(host) {
        tracing::warn!(host, "rejecting HTTP request to prevent DNS rebinding attacks");
        return text(StatusCode::MISDIRECTED_REQUEST, unknown_host(host));
    }
    let has_cn =
        request.extensions().get::<CertificateName>().is_some_and(|name| !name.0.is_empty());
    if has_cn && request.uri().path().starts_with("/v3/") && auth_enabled() {
        return text(StatusCode::BAD_REQUEST, CN_IGNORED.to_owned());
    }
    let origin = access.origin(request.headers());
    let mut response = if request.method() == Method::OPTIONS {
        StatusCode::OK.into_response()
    } else if let Some(path) = clean_path(request.uri().path()) {
        redirect(request.uri(), &path)
    } else {
        let Ok(response) = routes.clone().oneshot(request).await;
        response
    };
    if let Some(origin) = origin {
        let headers = response.headers_mut();
        headers.append(header::ACCESS_CONTROL_ALLOW_METHODS, METHODS);
        headers.append(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.append(header::ACCESS_CONTROL_ALLOW_HEADERS, HEADERS);
    }
    response
}

/// Identical to etcd's message.
const CN_IGNORED: &str = "CommonName of client sending a request against gateway will be ignored and not \
                     used as expected\n";

const METHODS: HeaderValue = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
const HEADERS: HeaderValue = HeaderValue::from_static("accept, content-type, authorization");

/// Rewrites the legacy `/v3beta/` prefix to `/v3/`.
fn rewrite_v3beta(uri: &Uri) -> Option<Uri> {
    let rest = uri.path_and_query()?.as_str().strip_prefix("/v3beta/")?;
    format!("/v3/{rest}").parse().ok()
}

/// Returns the request's host name, without the port.
fn host(request: &Request) -> &str {
    let value = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    let authority = || request.uri().authority().map(|authority| authority.as_str());
    let value = value.or_else(authority).unwrap_or_default();
    match value.rsplit_once(':') {
        Some((host, _)) if host.starts_with('[') && host.ends_with(']') => &host[1..host.len() - 1],
        Some((host, _)) if !host.contains([':', '[', ']']) => host,
        Some(_) | None => value,
    }
}

/// Returns etcd's message for a rejected host.
fn unknown_host(host: &str) -> String {
    format!(
        "\netcd received your request, but the Host header was unrecognized.\n\n\
         To fix this, choose one of the following options:\n\
         - Enable TLS, then any HTTPS request will be allowed.\n\
         - Add the hostname you want to use to the whitelist in settings.\n  \
         - e.g. etcd --host-whitelist {host:?}\n\n\
         This requirement has been added to help prevent \"DNS Rebinding\" attacks \
         (CVE-2018-5702).\n\n"
    )
}

/// Removes empty, `.` and `..` segments. Returns `None` if the path is already clean.
fn clean_path(path: &str) -> Option<String> {
    if path == "*" {
        return None;
    }
    let mut parts: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    let mut clean = format!("/{}", parts.join("/"));
    if path.ends_with('/') && clean != "/" {
        clean.push('/');
    }
    (clean != path).then_some(clean)
}

fn redirect(uri: &Uri, path: &str) -> Response {
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let target = HeaderValue::try_from(format!("{path}{query}").into_bytes());
    match target {
        Ok(target) => {
            (StatusCode::TEMPORARY_REDIRECT, [(header::LOCATION, target)]).into_response()
        }
        Err(_) => StatusCode::BAD_REQUEST.into_response(),
    }
}

#[cfg(test)]
mod tests {
    use axum::{body::Body, routing::any};

    use super::*;

    fn only(names: &[&str]) -> AllowList {
        AllowList::new(names.iter().map(|name| (*name).to_owned()))
    }

    async fn send(access: Access, method: &str, path: &str, headers: &[(&str, &str)]) -> Response {
        let handler = any(|request: Request| async move { request.uri().to_string() });
        let routes = Router::new().route("/{*path}", handler);
        let mut request = Request::builder().method(method).uri(path);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.body(Body::empty()).unwrap();
        access.guard(routes, Arc::new(|| true)).oneshot(request).await.unwrap()
    }

    async fn body(response: Response) -> String {
        let bytes = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
        String::from_utf8(bytes.to_vec()).unwrap()
    }

    #[tokio::test]
    async fn rejects_unlisted_hosts() {
        let access = Access { hosts: only(&["here", "::1"]), ..Access::default() };
        for host in ["here", "here:2379", "[::1]:2379"] {
            let response = send(access.clone(), "GET", "/x", &[("host", host)]).await;
            assert_eq!(response.status(), StatusCode::OK, "{host}");
        }
        for host in ["there", "there:2379", "here:1:2", "HERE"] {
            let response = send(access.clone(), "GET", "/x", &[("host", host)]).await;
            assert_eq!(response.status(), StatusCode::MISDIRECTED_REQUEST, "{host}");
            assert!(body(response).await.contains("etcd --host-whitelist \""), "{host}");
            let response =
                send(access.clone().with_any_host(), "GET", "/x", &[("host", host)]).await;
            assert_eq!(response.status(), StatusCode::OK, "{host}");
        }
    }

    #[tokio::test]
    async fn gateway_rejects_common_name_when_auth_is_enabled() {
        for (name, path, auth, status) in [
            ("ann", "/v3/kv/range", true, StatusCode::BAD_REQUEST),
            ("ann", "/v3beta/kv/range", true, StatusCode::BAD_REQUEST),
            ("ann", "/v3/kv/range", false, StatusCode::OK),
            ("ann", "/health", true, StatusCode::OK),
            ("", "/v3/kv/range", true, StatusCode::OK),
        ] {
            let routes = Router::new().route("/{*path}", any(async || "page"));
            let mut request = Request::builder().uri(path).body(Body::empty()).unwrap();
            request.extensions_mut().insert(CertificateName(name.into()));
            let guard = Access::default().guard(routes, Arc::new(move || auth));
            let response = guard.oneshot(request).await.unwrap();
            assert_eq!(response.status(), status, "{name:?} {path} {auth}");
        }
    }

    #[tokio::test]
    async fn cors_allows_listed_origins() {
        let allowed = async |origins: AllowList, origin: &str| {
            let access = Access { origins, ..Access::default() };
            let response = send(access, "OPTIONS", "/x", &[("origin", origin)]).await;
            assert_eq!(response.status(), StatusCode::OK);
            let allowed = response.headers().get("access-control-allow-origin").cloned();
            allowed.map(|value| value.to_str().unwrap().to_owned())
        };
        assert_eq!(allowed(AllowList::Any, "http://a").await.as_deref(), Some("*"));
        let listed = only(&["http://a", "http://b"]);
        assert_eq!(allowed(listed.clone(), "http://a").await.as_deref(), Some("http://a"));
        assert_eq!(allowed(listed, "http://c").await, None);
        assert_eq!(only(&["*", "http://a"]), AllowList::Any);
        assert_eq!(only(&[]), AllowList::Any);
    }

    #[tokio::test]
    async fn rewrites_v3beta_and_redirects_unclean_paths() {
        let response = send(Access::default(), "POST", "/v3beta/kv/range?a=b", &[]).await;
        assert_eq!(body(response).await, "/v3/kv/range?a=b");
        for (path, target) in [
            ("//v3///kv/range?a=b", "/v3/kv/range?a=b"),
            ("/v3/./x/../kv/", "/v3/kv/"),
            ("/..", "/"),
        ] {
            let response = send(Access::default(), "POST", path, &[]).await;
            assert_eq!(response.status(), StatusCode::TEMPORARY_REDIRECT, "{path}");
            assert_eq!(response.headers()["location"], target, "{path}");
        }
    }
}
