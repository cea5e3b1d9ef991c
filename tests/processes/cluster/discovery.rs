//! Tests of bootstrap through etcd's discovery protocol, with another cluster as the registry.

use etcd_client::PutOptions;

use orrery_testkit::{
    machine,
    members::{Cluster, Setup},
};

const TOKEN: &str = "4711";

fn flags(registry: &str) -> Vec<String> {
    vec![
        format!("--discovery-endpoints={registry}"),
        format!("--discovery-token={TOKEN}"),
        // Override the harness's value, which conflicts with discovery.
        "--initial-cluster=".to_owned(),
    ]
}

async fn set_size(registry: &Cluster, size: &str) {
    let key = format!("/_etcd/registry/{TOKEN}/_config/size");
    let mut client = registry.client(0).await;
    client.put(key, size, None::<PutOptions>).await.unwrap();
}

#[tokio::test]
async fn bootstraps_through_discovery_once() {
    let _lock = machine::exclusive();
    let registry = Cluster::start(1).await;
    set_size(&registry, "3").await;
    let mut setup = Setup::new(3);
    setup.flags = flags(&registry.endpoint(0));
    let mut cluster = setup.start().await;
    let mut client = cluster.client(0).await;
    let members = client.member_list().await.unwrap();
    let mut names: Vec<&str> = members.members().iter().map(etcd_client::Member::name).collect();
    names.sort_unstable();
    assert_eq!(names, ["m0", "m1", "m2"]);
    client.put("key", "value", None).await.unwrap();

    // Members with data skip discovery, so they restart without the registry.
    drop(registry);
    cluster.kill(&[0, 1, 2]);
    cluster.restart(&[0, 1, 2]).await.unwrap();
    assert!(
        cluster
            .startup_log(0)
            .await
            .contains("discovery token is ignored since cluster already initialized")
    );
    assert_eq!(cluster.client(1).await.get("key", None).await.unwrap().count(), 1);
}

#[tokio::test]
async fn full_or_unprepared_registry_fails_with_etcd_errors() {
    let _lock = machine::exclusive();
    let registry = Cluster::start(1).await;
    let fails_with = |expected: &'static str| {
        let mut setup = Setup::new(1);
        setup.flags = flags(&registry.endpoint(0));
        async move {
            let mut cluster = setup.prepare();
            cluster.spawn(0);
            assert!(!cluster.wait_exit(0).await.success());
            let log = cluster.log(0);
            assert!(log.contains(expected), "{log}");
        }
    };
    fails_with("failed to join discovery cluster (discovery: size key not found)").await;
    set_size(&registry, "none").await;
    fails_with("failed to join discovery cluster (discovery: size key is bad)").await;
    set_size(&registry, "1").await;
    let mut client = registry.client(0).await;
    let key = format!("/_etcd/registry/{TOKEN}/members/1");
    client.put(key, "other=http://127.0.0.1:1", None).await.unwrap();
    fails_with("failed to join discovery cluster (discovery: cluster is full)").await;
}

/// A member does not serve until all expected peers have registered.
#[tokio::test]
async fn waits_for_peers_to_register() {
    let _lock = machine::exclusive();
    let registry = Cluster::start(1).await;
    set_size(&registry, "2").await;
    let mut setup = Setup::new(2);
    setup.flags = flags(&registry.endpoint(0));
    let mut cluster = setup.prepare();
    cluster.spawn(0);
    cluster.wait_log(0, "waiting for peers from discovery service").await;
    cluster.restart(&[1]).await.unwrap();
    let before_serving = cluster.wait_process_log(0, "listening for clients").await;
    assert!(before_serving.contains("found all needed peers"), "{before_serving}");
    assert_eq!(cluster.client(0).await.member_list().await.unwrap().members().len(), 2);
}
