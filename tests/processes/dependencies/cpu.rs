//! CPU-heavy requests run on threads that do not drive Raft.

use super::member::Member;
use orrery_testkit::http::{self, Request};

#[tokio::test]
async fn heavy_requests_leave_the_runtime() {
    let (key, padding) = (r#""key":"c29tZS1rZXk=""#, " ".repeat(100_000));
    let watch = |fields: &str| format!(r#"{{"create_request":{{{key}{fields}}}}}"#);
    let mut member = Member::start("no file", &["--enable-ui"]).await;
    member.put(1 << 20).await.unwrap();
    for (method, path, body, lines, pool) in [
        // Responses are converted in small slices, whatever their size.
        ("POST", "/v3/kv/range", format!("{{{key}}}"), 1, "compute"),
        ("POST", "/v3/kv/range", format!("{{{key}{}}}", padding.repeat(11)), 1, "compute-large"),
        ("POST", "/v3/kv/range", format!(r#"{{"key":"YQ=="{padding}}}"#), 1, "compute"),
        ("POST", "/v3/watch", watch(r#","start_revision":1"#), 2, "compute"),
        ("POST", "/v3/watch", watch(&padding), 1, "compute"),
        ("GET", "/metrics", String::new(), 1, "compute"),
        ("GET", "/ui/history?key=some-key", String::new(), 1, "compute"),
    ] {
        // A pool starts its threads on demand.
        member.cluster.kill(&[0]);
        member.cluster.restart(&[0]).await.unwrap();
        assert_eq!(member.threads(pool), 0);
        let request = Request { method, path, headers: Vec::new(), body: &body, lines };
        assert_eq!(http::send(member.cluster.client_address(0), &request).await.status, 200);
        assert_ne!(member.threads(pool), 0, "{path} did not use {pool}");
    }
}
