//! Tests of rolling restarts, and of restarts before bootstrap has completed.

use std::time::Duration;

use tokio::time::sleep;

use testkit::{
    machine,
    members::{Cluster, Setup},
    rolling_restart::roll,
};

const PAUSE: Duration = Duration::from_millis(50);

#[tokio::test]
async fn a_rolling_restart_fails_no_request_of_clients_that_retry() {
    let _turn = machine::exclusive();
    let mut cluster = Cluster::start(3).await;
    let mut told = roll(&mut cluster).await.unwrap();
    let gap = told.longest_gap();
    machine::announce(&format!(
        "rolling restart: {} requests, {} retries, longest gap {gap:?}",
        told.requests, told.repeated
    ));
    assert!(told.failed.is_empty(), "{:#?}", told.failed);
    // Expect at least 2 s of load, and retries caused by the restarts.
    assert!(told.requests > 500 && told.repeated > 0, "{} requests", told.requests);
}

/// Each initial member first runs alone, without a quorum.
#[tokio::test]
async fn founders_that_never_met_found_their_cluster_when_they_are_back() {
    let _turn = machine::exclusive();
    let mut cluster = Setup::new(3).prepare();
    for at in 0..3 {
        cluster.spawn(at);
        let mut client = cluster.client(at).await;
        // A non-zero term means that the member has a log.
        while client.status().await.map_or(0, |status| status.raft_term()) == 0 {
            sleep(PAUSE).await;
        }
        cluster.kill(&[at]);
    }
    // Readiness implies that the cluster has formed.
    cluster.restart(&[0, 1, 2]).await.unwrap();
}
