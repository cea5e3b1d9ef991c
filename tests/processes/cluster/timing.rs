//! Tests of changing the election timing of a running cluster under load.

use orrery_testkit::{
    http,
    load::{LIGHT, Load},
    members::{Cluster, Setup},
    wait::{expect, until},
};

const ELECTION: &str = "orrery_election_timeout_seconds";
const CHANGES: &str = "orrery_timing_changes_total";

/// Returns the value of a member's metric.
async fn metric(cluster: &Cluster, i: usize, name: &str) -> f64 {
    http::metric(cluster.client_address(i), name).await
}

/// Waits until the members use the expected election timeouts, in seconds.
async fn wait_for_timeouts(cluster: &Cluster, expected: [f64; 3]) {
    until(&format!("the election timeouts {expected:?}"), async || {
        let mut actual = [0.0; 3];
        for (i, timeout) in actual.iter_mut().enumerate() {
            *timeout = metric(cluster, i, ELECTION).await;
        }
        expect(actual == expected, format!("{actual:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn timing_change_fails_no_request() {
    let mut setup = Setup::new(3);
    setup.flags = vec!["--timing=regional".to_owned()];
    let mut cluster = setup.start().await;
    wait_for_timeouts(&cluster, [1.0; 3]).await;
    let load = Load::start(vec![cluster.channel(0).await, cluster.channel(1).await], LIGHT);
    // The longest timeout that any member requests wins, both when it rises and when it falls.
    for (timing, election) in [("global", 2.5), ("regional", 1.0)] {
        cluster.set_flags(&[&format!("--timing={timing}")]);
        cluster.stop(2).await;
        cluster.restart(&[2]).await.unwrap();
        wait_for_timeouts(&cluster, [election; 3]).await;
    }
    for i in [0, 1] {
        assert!(metric(&cluster, i, CHANGES).await >= 2.0);
    }
    let stats = load.finish().await;
    assert_eq!(stats.errors, [""; 0]);
    stats.assert_all_succeeded();
    stats.assert_kept(cluster.channel(2).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn explicit_flags_override_agreed_timing() {
    let mut setup = Setup::new(3);
    setup.member_flags = vec![
        vec!["--timing=global".to_owned()],
        Vec::new(),
        vec!["--heartbeat-interval=100".to_owned(), "--election-timeout=1500".to_owned()],
    ];
    let mut cluster = setup.start().await;
    wait_for_timeouts(&cluster, [2.5, 2.5, 1.5]).await;
    // The agreed timing is persisted, so it applies from startup.
    cluster.stop(1).await;
    cluster.restart(&[1]).await.unwrap();
    wait_for_timeouts(&cluster, [2.5, 2.5, 1.5]).await;
    assert_eq!(metric(&cluster, 1, CHANGES).await, 0.0);
}
