//! Tests of the health and version endpoints.

use std::{collections::BTreeMap, sync::Mutex};

use axum::body::Body;
use tower::ServiceExt;

use super::{
    health::{Check, Checker, HealthMetrics},
    *,
};

/// Returns the router of a member on which the given checks fail.
fn router_failing(failures: &[(Check, &str)]) -> Router {
    let failures: BTreeMap<String, String> = failures
        .iter()
        .map(|(check, reason)| {
            let is_alarm = matches!(check, Check::Alarms { .. });
            let name = if is_alarm { "Alarms".to_owned() } else { format!("{check:?}") };
            (name, (*reason).to_owned())
        })
        .collect();
    let checker: Checker = Arc::new(move |check| {
        let name = match &check {
            Check::Alarms { excluded } if excluded.contains(&"NOSPACE".to_owned()) => "".into(),
            Check::Alarms { .. } => "Alarms".to_owned(),
            other => format!("{other:?}"),
        };
        let outcome = failures.get(&name).cloned().map_or(Ok(()), Err);
        Box::pin(async move { outcome })
    });
    health::router(checker, HealthMetrics::default()).merge(version_router(Versions::default))
}

async fn send(router: &Router, method: &str, path: &str) -> Response {
    let request = Request::builder().method(method).uri(path).body(Body::empty()).unwrap();
    router.clone().oneshot(request).await.unwrap()
}

async fn body(response: Response) -> String {
    let bytes = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
    String::from_utf8(bytes.to_vec()).unwrap()
}

async fn check(failures: &[(Check, &str)], path: &str, status: u16, expected: &str) {
    let response = send(&router_failing(failures), "GET", path).await;
    assert_eq!(response.status().as_u16(), status, "{path}");
    assert_eq!(body(response).await, expected, "{path}");
}

const HEALTHY: &str = "{\"health\":\"true\",\"reason\":\"\"}";

#[tokio::test]
async fn health_matches_etcd() {
    check(&[], "/health", 200, HEALTHY).await;
    check(&[], "/health?exclude=NOSPACE&exclude=CORRUPT", 200, HEALTHY).await;
    let leaderless = [(Check::Leader, "RAFT NO LEADER"), (Check::LinearizableRead, "x")];
    let expected = "{\"health\":\"false\",\"reason\":\"RAFT NO LEADER\"}\n";
    check(&leaderless, "/health", 503, expected).await;
    check(&leaderless, "/health?serializable=true", 200, HEALTHY).await;
    let alarmed = [(Check::Alarms { excluded: Vec::new() }, "ALARM NOSPACE")];
    let expected = "{\"health\":\"false\",\"reason\":\"ALARM NOSPACE\"}\n";
    check(&alarmed, "/health", 503, expected).await;
    check(&alarmed, "/health?serializable=true", 503, expected).await;
    check(&alarmed, "/health?exclude=CORRUPT", 503, expected).await;
    check(&alarmed, "/health?exclude=NOSPACE", 200, HEALTHY).await;
    let unreadable = [(Check::SerializableRead, "bad \"disk\"")];
    let expected = "{\"health\":\"false\",\"reason\":\"RANGE ERROR:bad \\\"disk\\\"\"}\n";
    check(&unreadable, "/health?serializable=true", 503, expected).await;
}

#[tokio::test]
async fn passing_probes_return_ok() {
    check(&[], "/livez", 200, "ok\n").await;
    check(&[], "/livez?verbose", 200, "[+]serializable_read ok\nok\n").await;
    check(&[], "/readyz/linearizable_read", 200, "ok\n").await;
    let all = "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\n\
               [+]non_learner ok\nok\n";
    check(&[], "/readyz?verbose=1", 200, all).await;
    check(&[], "/livez/linearizable_read", 404, "").await;
    check(&[], "/readyz/nonsense", 404, "").await;
}

#[tokio::test]
async fn failed_check_fails_probe_unless_excluded() {
    let failing = [(Check::LinearizableRead, "etcdserver: no leader")];
    check(&failing, "/livez", 200, "ok\n").await;
    let expected = "[-]linearizable_read failed: etcdserver: no leader\n\n";
    check(&failing, "/readyz/linearizable_read", 503, expected).await;
    let expected = "[+]data_corruption ok\n[+]serializable_read ok\n\
                [-]linearizable_read failed: etcdserver: no leader\n[+]non_learner ok\n\n";
    check(&failing, "/readyz", 503, expected).await;
    check(&failing, "/readyz?exclude=linearizable_read&exclude=nonsense", 200, "ok\n").await;
    check(&failing, "/readyz/serializable_read", 200, "ok\n").await;
}

#[tokio::test]
async fn skips_excluded_checks() {
    let executed = Arc::new(Mutex::new(Vec::new()));
    let checker: Checker = Arc::new({
        let executed = Arc::clone(&executed);
        move |check| {
            executed.lock().unwrap().push(check);
            Box::pin(async { Ok(()) })
        }
    });
    let router = health::router(checker, HealthMetrics::default());
    send(&router, "GET", "/readyz?exclude=linearizable_read").await;
    let expected = [Check::DataCorruption, Check::SerializableRead, Check::NonLearner];
    assert_eq!(*executed.lock().unwrap(), expected);
}

#[tokio::test]
async fn version_fields_follow_etcd_order() {
    let expected =
        "{\"etcdserver\":\"3.7.0\",\"etcdcluster\":\"not_decided\",\"storage\":\"unknown\"}";
    check(&[], "/version", 200, expected).await;
}

#[tokio::test]
async fn allows_only_get() {
    let router = router_failing(&[]);
    for path in ["/version", "/health", "/livez", "/readyz/non_learner"] {
        for method in ["POST", "HEAD", "DELETE"] {
            let response = send(&router, method, path).await;
            assert_eq!(response.status(), StatusCode::METHOD_NOT_ALLOWED, "{method} {path}");
            assert_eq!(response.headers()[header::ALLOW], "GET");
            let expected = if method == "HEAD" { "" } else { "Method Not Allowed\n" };
            assert_eq!(body(response).await, expected);
        }
    }
    assert_eq!(send(&router, "POST", "/nonsense").await.status(), StatusCode::NOT_FOUND);
}
