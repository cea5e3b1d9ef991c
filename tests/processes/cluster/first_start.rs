//! A member that has not caught up since its start must not answer from its store, which is empty
//! or may be older than before.

use orrery_proto::{
    etcdserverpb::{
        MemberListRequest, RangeRequest, SnapshotRequest, StatusRequest,
        cluster_client::ClusterClient, kv_client::KvClient, maintenance_client::MaintenanceClient,
    },
    region::{RegionsForceRecoverRequest, regions_client::RegionsClient},
};
use tokio::time::timeout;
use tonic::{
    Code,
    transport::{Channel, Endpoint},
};

use orrery_testkit::{
    members::{Cluster, Setup},
    wait::{DEADLINE, expect, until},
};

/// Starts member `i`, which has no quorum, and connects to it.
async fn start_alone(cluster: &mut Cluster, i: usize) -> Channel {
    cluster.spawn(i);
    let endpoint = Endpoint::from_shared(cluster.endpoint(i)).unwrap();
    until("the member to listen", async || endpoint.connect().await).await
}

/// Asserts that the calls that read the local store fail.
async fn assert_serves_nothing(channel: &Channel) {
    let (mut kv, mut members) =
        (KvClient::new(channel.clone()), ClusterClient::new(channel.clone()));
    let [mut status, mut snapshot] = [(); 2].map(|()| MaintenanceClient::new(channel.clone()));
    let errors = tokio::join!(
        async { kv.range(local_read()).await.unwrap_err() },
        async { members.member_list(MemberListRequest { linearizable: false }).await.unwrap_err() },
        async { status.status(StatusRequest {}).await.unwrap_err() },
        async { snapshot.snapshot(SnapshotRequest {}).await.unwrap_err() },
    );
    for error in <[_; 4]>::from(errors) {
        assert_eq!(error.code(), Code::Unavailable, "{error}");
        assert!(error.message().contains("has not caught up"), "{error}");
    }
}

fn local_read() -> RangeRequest {
    RangeRequest { key: "a".into(), serializable: true, ..RangeRequest::default() }
}

/// Requests a forced recovery as root with `password`, or anonymously without one.
async fn recover(channel: &Channel, password: &str) -> Result<(), tonic::Status> {
    let user = if password.is_empty() { "" } else { "root" }.to_owned();
    let request =
        RegionsForceRecoverRequest { accept_data_loss: true, user, password: password.to_owned() };
    RegionsClient::new(channel.clone()).force_recover(request).await.map(drop)
}

#[tokio::test]
async fn local_reads_wait_for_first_catch_up() {
    let mut cluster = Setup::new(3).prepare();
    cluster.restart(&[0, 1]).await.unwrap();
    cluster.client(0).await.put("a", "1", None).await.unwrap();
    cluster.kill(&[0, 1]);

    let channel = start_alone(&mut cluster, 2).await;
    assert_serves_nothing(&channel).await;
    let refused = recover(&channel, "").await.unwrap_err();
    assert!(refused.message().contains("has never caught up"), "{refused}");

    let mut kv = KvClient::new(channel);
    let first_response = async {
        loop {
            match kv.range(local_read()).await {
                Ok(response) => return response.into_inner(),
                Err(status) => assert_eq!(status.code(), Code::Unavailable),
            }
        }
    };
    let (read, restarted) =
        tokio::join!(timeout(DEADLINE, first_response), cluster.restart(&[0, 1]));
    restarted.unwrap();
    assert_eq!(read.expect("the member did not catch up").count, 1);
}

#[tokio::test]
async fn crash_without_quorum_undoes_no_change_of_access() {
    let mut setup = Setup::new(3);
    setup.flags.push("--bcrypt-cost=4".to_owned());
    let mut cluster = setup.start().await;
    let mut client = cluster.client(0).await;
    client.put("a", "secret", None).await.unwrap();
    client.user_add("root", "password", None).await.unwrap();
    client.role_add("root").await.unwrap();
    client.user_grant_role("root", "root").await.unwrap();
    client.auth_enable().await.unwrap();
    let (endpoint, file) = (cluster.endpoint(0), cluster.data_dir(0).with_file_name("saved.db"));
    let exit_status = |arguments: &[&str]| {
        let mut command = std::process::Command::new(orrery_testkit::orrery());
        command.args(arguments).args(["--endpoints", &endpoint]).output().unwrap().status.code()
    };
    cluster.kill(&[1, 2]);
    let save =
        |login| exit_status(&["snapshot", "save", "--allow-stale", file.to_str().unwrap(), login]);
    for denied in ["--user=", "--user=root:wrong"] {
        assert!(save(denied) != Some(0) && !file.exists(), "{denied}");
    }
    assert!(save("--user=root:password") == Some(0) && file.exists());
    cluster.kill(&[0]);

    let channel = start_alone(&mut cluster, 0).await;
    assert_serves_nothing(&channel).await;
    // A member that responds late counts as an outage.
    until("a denial, which is no outage", async || {
        let code = exit_status(&["status", "--user=root:wrong"]);
        expect(code == Some(3), format!("{code:?}"))
    })
    .await;
    let anonymous = recover(&channel, "").await.unwrap_err();
    assert_eq!(anonymous.message(), "etcdserver: user name is empty");
    recover(&channel, "password").await.unwrap();
}
