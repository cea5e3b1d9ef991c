//! DNS, and servers that accept connections but never respond.

use std::{fs, net::TcpListener, time::Duration};

use etcd_client::MemberAddOptions;
use tokio::{
    net::UnixListener,
    time::{sleep, timeout},
};

use super::member::{Fault, Member};
use orrery_testkit::{
    members::Cluster,
    wait::{DEADLINE, until},
};

#[tokio::test]
async fn hung_lookup_holds_one_thread() {
    let mut member = Member::start("no file", &[]).await;
    member.inject(Fault::Hung);
    let learner = Some(MemberAddOptions::new().with_is_learner());
    let mut client = member.cluster.client(0).await;
    client.member_add(["http://peer.invalid:2380"], learner).await.unwrap();
    member.reports(&["m0: the DNS lookup of peer.invalid has not responded"]).await;
    assert_eq!(member.threads("dns"), 1);
    member.put(1).await.unwrap();
    member.stops().await;
}

#[tokio::test]
async fn tolerates_slow_lookups() {
    let mut member = Member::start("no file", &[]).await;
    member.inject(Fault::Slow);
    let learner = Some(MemberAddOptions::new().with_is_learner());
    let mut client = member.cluster.client(0).await;
    client.member_add(["http://peer.invalid:2380"], learner).await.unwrap();
    member.reports(&["m0: the DNS lookup of peer.invalid did not respond"]).await;
    member.put(1).await.unwrap();
    member.stops().await;
}

#[tokio::test]
async fn tolerates_hung_object_store() {
    let store = TcpListener::bind("127.0.0.1:0").unwrap();
    let flags = [
        "--backup-to=s3://bucket",
        "--backup-key-file=DIR/secret",
        "--backup-credentials-file=DIR/credentials",
    ];
    let mut member = Member::prepare("no file", &flags);
    let address = store.local_addr().unwrap();
    let credentials =
        format!("AWS_ENDPOINT=http://{address}\nAWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b\n");
    fs::write(member.dir.path().join("credentials"), credentials).unwrap();
    member.cluster.restart(&[0]).await.unwrap();
    member.put(1).await.unwrap();
    member.reports(&["backup-failing", "s behind"]).await;
    member.stops().await;
}

#[tokio::test]
async fn stops_while_a_hung_kms_plugin_delays_the_start() {
    let mut member = Member::prepare("no file", &["--encryption-kms=unix://DIR/kms"]);
    let plugin = UnixListener::bind(member.dir.path().join("kms")).unwrap();
    member.cluster.spawn(0);
    let _connection = timeout(DEADLINE, plugin.accept()).await.unwrap().unwrap();
    member.stops().await;
}

#[tokio::test]
async fn standby_waits_for_a_slow_source_and_names_a_hung_one() {
    let (source, mut member) = tokio::join!(Cluster::start(1), Member::start("no file", &[]));
    let endpoint = source.endpoint(0);
    let connect = format!("migrate connect --name old --standby --source-endpoints {endpoint}");
    member.run(&connect).await.unwrap();
    until("the standby", async || member.put(1).await).await;
    source.pause(&[0]);
    let resume = async {
        sleep(Duration::from_secs(2)).await;
        source.resume(&[0]);
    };
    tokio::join!(member.put(1), resume).0.unwrap();
    source.pause(&[0]);
    member.put(1).await.unwrap_err();
    member.reports(&["migration-failing", "Migration from old"]).await;
    member.stops().await;
    source.resume(&[0]);
}
