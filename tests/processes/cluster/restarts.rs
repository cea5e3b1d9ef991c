//! Tests of rolling restarts, and of restarts before bootstrap has completed.

use orrery_proto::diagnosis::{
    DiagnoseRequest, DiagnoseResponse, diagnosis_client::DiagnosisClient,
};
use tonic::{Response, transport::Channel};

use orrery_testkit::{
    machine,
    members::{Cluster, Setup},
    rolling_restart::roll,
    wait::{expect, until},
};

#[tokio::test]
async fn rolling_restart_fails_no_retried_request() {
    let _lock = machine::exclusive();
    let mut cluster = Cluster::start(3).await;
    let stats = roll(&mut cluster).await.unwrap();
    let gap = stats.longest_gap();
    machine::announce(&format!(
        "rolling restart: {} requests, {} retries, longest gap {gap:?}",
        stats.requests, stats.retries
    ));
    stats.assert_all_succeeded();
    assert!(stats.retries > 0, "no restart was noticed");
    stats.assert_kept(cluster.channel(0).await).await;
}

/// Each initial member first runs alone, without a quorum.
#[tokio::test]
async fn bootstrap_completes_after_isolated_first_starts() {
    let _lock = machine::exclusive();
    let mut cluster = Setup::new(3).prepare();
    for i in 0..3 {
        cluster.spawn(i);
        let mut diagnosis =
            DiagnosisClient::new(Channel::from_shared(cluster.endpoint(i)).unwrap().connect_lazy());
        // A non-zero term means that the member has a log.
        let has_term =
            |response: Response<DiagnoseResponse>| response.get_ref().reports[0].term > 0;
        until("a term", async || {
            expect(diagnosis.diagnose(DiagnoseRequest::default()).await.is_ok_and(has_term), "none")
        })
        .await;
        cluster.kill(&[i]);
    }
    // Readiness implies that the cluster has formed.
    cluster.restart(&[0, 1, 2]).await.unwrap();
}
