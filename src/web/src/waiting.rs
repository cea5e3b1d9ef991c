//! Health probes of a member that waits for a cluster: it is live, but not ready.

use axum::{Router, extract::Request, http::StatusCode};

use super::{health::health_line, text};
use orrery_concurrency::watch;

/// Returns the only routes of a waiting member. All but `/livez` fail with the current `reason`.
pub fn router(reason: watch::Receiver<String>) -> Router {
    Router::new().fallback(async move |request: Request| {
        let reason = reason.borrow().clone();
        let body = match request.uri().path() {
            "/livez" => return text(StatusCode::OK, "ok\n".to_owned()),
            "/health" => health_line("false", &reason) + "\n",
            _ => format!("[-]membership failed: {reason}\n\n"),
        };
        text(StatusCode::SERVICE_UNAVAILABLE, body)
    })
}
