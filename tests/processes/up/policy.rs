//! Tests a cluster whose default consistency level is weaker than strong.

use orrery_proto::etcdserverpb::{RangeRequest, kv_client::KvClient};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Identity};

use super::Cluster;

/// The consistency policy that Cosmos DB used for its etcd API.
const MODEL: &str = r#"{"apiVersion": "vlabs", "properties": {
    "masterProfile": {"count": 1, "dnsPrefix": "p", "cosmosEtcd": true},
    "databaseAccount": {
        "locations": [
            {"locationName": "East US", "failoverPriority": 0},
            {"locationName": "East US 2", "failoverPriority": 1},
            {"locationName": "Central US", "failoverPriority": 2}],
        "consistencyPolicy": {
            "defaultConsistencyLevel": "BoundedStaleness",
            "maxStalenessPrefix": 100, "maxIntervalInSeconds": 5}}}}"#;

/// Returns true if a default read has freshness metadata, which only weak reads get.
async fn is_weak(cluster: &Cluster, client: &str) -> bool {
    let read = |name: String| std::fs::read(cluster.path(&name)).unwrap();
    let (cert, key) = (read(format!("{client}.crt")), read(format!("{client}.key")));
    let ca = Certificate::from_pem(read("ca.crt".to_owned()));
    let tls = ClientTlsConfig::new().ca_certificate(ca);
    let endpoints = cluster.json("endpoints.json");
    let url = endpoints["members"][0]["client"].as_str().unwrap().to_owned();
    let endpoint = Channel::from_shared(url).unwrap();
    let endpoint = endpoint.tls_config(tls.identity(Identity::from_pem(cert, key))).unwrap();
    let mut client = KvClient::new(endpoint.connect().await.unwrap());
    let request = RangeRequest { key: "a".into(), ..RangeRequest::default() };
    let resp = client.range(request).await.unwrap();
    resp.metadata().contains_key("x-applied-revision")
}

#[test]
fn weak_default_applies_except_to_strong_client() {
    let cluster = Cluster { dir: TempDir::new().unwrap() };
    std::fs::write(cluster.dir.path().join("model.json"), MODEL).unwrap();
    cluster.run(&["up", "--port", "0", "--api-model", "model.json"]);
    let runtime = Runtime::new().unwrap();
    assert!(runtime.block_on(is_weak(&cluster, "etcdclient")));
    assert!(!runtime.block_on(is_weak(&cluster, "strongclient")));
    // `verify` and `sla` treat stale reads as failures, so they need the strong client.
    let summary = cluster.run(&["verify"]);
    assert!(summary.contains("All checks passed."), "{summary}");
    let report = cluster.run(&["sla", "--for", "3s", "--rate", "50"]);
    for level in ["eventual", "prefix", "session", "bounded", "strong"] {
        assert!(report.contains(&format!("{level}: 0 of ")), "{report}");
    }
}
