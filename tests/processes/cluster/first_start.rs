//! A member that has never caught up with its cluster must not answer from its empty store.

use std::time::Duration;

use base::proto::etcdserverpb::{
    MemberListRequest, RangeRequest, StatusRequest, cluster_client::ClusterClient,
    kv_client::KvClient, maintenance_client::MaintenanceClient,
};
use tokio::time::{sleep, timeout};
use tonic::{Code, transport::Endpoint};

use testkit::members::Setup;

const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn local_reads_wait_for_first_catch_up() {
    let mut cluster = Setup::new(3).prepare();
    cluster.restart(&[0, 1]).await.unwrap();
    cluster.client(0).await.put("a", "1", None).await.unwrap();
    cluster.kill(&[0, 1]);

    cluster.spawn(2);
    let channel = Endpoint::from_shared(cluster.endpoint(2)).unwrap().connect_lazy();
    let listening = async {
        while MaintenanceClient::new(channel.clone()).status(StatusRequest {}).await.is_err() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TIMEOUT, listening).await.expect("Status needs no quorum");
    let (mut kv, mut members) = (KvClient::new(channel.clone()), ClusterClient::new(channel));
    let range = RangeRequest { key: "a".into(), serializable: true, ..RangeRequest::default() };
    let list = MemberListRequest { linearizable: false };
    let (read, list) = tokio::join!(kv.range(range.clone()), members.member_list(list));
    assert_eq!(read.expect_err("the store is empty").code(), Code::Unavailable);
    assert_eq!(list.expect_err("the member list is empty").code(), Code::Unavailable);

    let first_response = async {
        loop {
            match kv.range(range.clone()).await {
                Ok(response) => return response.into_inner(),
                Err(status) => assert_eq!(status.code(), Code::Unavailable),
            }
        }
    };
    let (read, restarted) =
        tokio::join!(timeout(TIMEOUT, first_response), cluster.restart(&[0, 1]));
    restarted.unwrap();
    assert_eq!(read.expect("the member did not catch up").count, 1);
}
