//! Tests of the HTTP endpoints and the flags that configure them.

use std::net::SocketAddr;

use super::{
    http::{Request, Response, send},
    start_both, start_orrery,
};

async fn get(address: SocketAddr, path: &str, headers: &[(&str, &str)]) -> Response {
    let headers = headers.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    let headers = headers.collect();
    let request = Request { method: "GET", path, headers, body: "", lines: usize::MAX };
    send(address, &request).await
}

/// Returns a loopback address that was just free.
fn free_address() -> SocketAddr {
    std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap()
}

#[tokio::test]
async fn gateway_can_be_disabled() {
    for cluster in start_both(&["--enable-grpc-gateway=false"]).await {
        let resp = get(cluster.client_address(0), "/v3/kv/range", &[]).await;
        assert_eq!((resp.status, resp.body.as_str()), (404, "404 page not found\n"));
    }
}

#[tokio::test]
async fn applies_cors_and_host_whitelist() {
    let flags = ["--cors=http://a.b:80", "--host-whitelist=127.0.0.1"];
    for cluster in start_both(&flags).await {
        let address = cluster.client_address(0);
        let allowed = get(address, "/version", &[("Origin", "http://a.b:80")]).await;
        assert_eq!(allowed.header("access-control-allow-origin"), Some("http://a.b:80"));
        let methods = allowed.header("access-control-allow-methods");
        assert_eq!(methods, Some("POST, GET, OPTIONS, PUT, DELETE"));
        let headers = allowed.header("access-control-allow-headers");
        assert_eq!(headers, Some("accept, content-type, authorization"));
        let other = get(address, "/version", &[("Origin", "http://c.d:80")]).await;
        assert_eq!((other.status, other.header("access-control-allow-origin")), (200, None));
    }
}

/// The test client cannot override its Host header, so this whitelists a host other than its
/// address.
#[tokio::test]
async fn unlisted_host_gets_etcd_error_page() {
    let mut bodies = Vec::new();
    for cluster in start_both(&["--host-whitelist=example.com"]).await {
        let resp = get(cluster.client_address(0), "/version", &[]).await;
        assert_eq!(resp.status, 421);
        assert_eq!(resp.header("content-type"), Some("text/plain; charset=utf-8"));
        bodies.push(resp.body);
    }
    assert!(bodies[0].contains(r#"etcd --host-whitelist "127.0.0.1""#), "{}", bodies[0]);
    assert!(bodies.iter().all(|body| *body == bodies[0]), "{bodies:#?}");
}

#[tokio::test]
async fn http_and_metrics_use_separate_listeners() {
    let (http, metrics) = (free_address(), free_address());
    let flags = [
        &format!("--listen-client-http-urls=http://{http}"),
        &format!("--listen-metrics-urls=http://{metrics}"),
    ];
    let cluster = start_orrery(&flags.map(String::as_str)).await;
    let version = get(http, "/version", &[]).await;
    assert_eq!(version.status, 200);
    assert_eq!(get(http, "/v3/kv/range", &[]).await.status, 501);
    assert_eq!(get(cluster.client_address(0), "/version", &[]).await.status, 404);
    for (path, status) in [
        ("/metrics", 200),
        ("/health", 200),
        ("/livez", 200),
        ("/readyz/linearizable_read", 200),
        ("/version", 404),
        ("/v3/kv/range", 404),
    ] {
        assert_eq!(get(metrics, path, &[]).await.status, status, "{path}");
    }
}

#[tokio::test]
async fn serves_debug_endpoints() {
    let cluster = start_orrery(&["--enable-pprof"]).await;
    let address = cluster.client_address(0);
    assert!(get(address, "/debug/pprof/", &[]).await.body.contains("perf record"));
    assert!(get(address, "/debug/pprof/cmdline", &[]).await.body.contains("--enable-pprof"));
    let threads = get(address, "/debug/pprof/threadcreate", &[]).await.body;
    assert!(threads.starts_with("threads: total ") && threads.contains("tokio"), "{threads}");
    assert_eq!(get(address, "/debug/pprof/heap", &[]).await.status, 501);
    let vars = get(address, "/debug/vars", &[]).await;
    assert_eq!(vars.header("content-type"), Some("application/json; charset=utf-8"));
    let vars: serde_json::Value = serde_json::from_str(&vars.body).unwrap();
    assert_eq!(vars["raft.status"]["raftState"], "StateLeader", "{vars}");
    assert!(vars["cmdline"].as_array().unwrap().len() > 3, "{vars}");
    assert!(vars["file_descriptor_limit"].as_f64().unwrap() > 0.0, "{vars}");
}
