//! Tests of the NOSPACE alarm, raised by the storage quota or by a full disk.

use std::{fs::File, io::Write, path::Path, time::Duration};

use etcd_client::{
    AlarmAction, AlarmType, Client, CompactionOptions, Compare, CompareOp, ConnectOptions, Error,
    GetOptions, Txn, TxnOp,
};
use futures::future::join_all;
use rand::Rng;
use tokio::time::sleep;

use super::members::{Cluster, Setup};
use orrery_testkit::{
    disk::Disk,
    http,
    wait::{expect, until},
};

const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

#[track_caller]
fn assert_no_space<T: std::fmt::Debug>(result: Result<T, Error>) {
    let error = result.expect_err("write succeeded").to_string();
    assert!(error.contains(NO_SPACE), "{error}");
}

async fn alarms(client: &mut Client) -> Vec<(u64, AlarmType)> {
    let resp = client.alarm(AlarmAction::Get, AlarmType::None, None).await.unwrap();
    resp.alarms().iter().map(|alarm| (alarm.member_id(), alarm.alarm())).collect()
}

async fn wait_alarms(client: &mut Client, count: usize) {
    until(&format!("{count} alarms"), async || {
        let alarms = alarms(client).await;
        expect(alarms.len() == count, format!("{alarms:?}"))
    })
    .await;
}

/// Puts until the quota is exceeded. Returns the number of successful puts.
async fn fill(client: &mut Client, key: &str, value: &[u8]) -> usize {
    for count in 0..100_000 {
        if let Err(error) = client.put(key, value, None).await {
            assert!(error.to_string().contains(NO_SPACE), "{error}");
            return count;
        }
    }
    panic!("the quota is never reached");
}

async fn compact(client: &mut Client) {
    let revision = client.status().await.unwrap().header().unwrap().revision();
    let physical = CompactionOptions::new().with_physical();
    client.compact(revision, Some(physical)).await.unwrap();
}

/// Returns the transaction with which a Kubernetes API server claims the next compaction.
fn kubernetes_compaction() -> Txn {
    const KEY: &str = "compact_rev_key";
    Txn::new()
        .when([Compare::version(KEY, CompareOp::Equal, 0)])
        .and_then([TxnOp::put(KEY, "5", None)])
        .or_else([TxnOp::get(KEY, None)])
}

#[tokio::test]
async fn quota_blocks_writes_until_freed_and_disarmed() {
    let mut setup = Setup::new(3);
    setup.flags.push("--quota-backend-bytes=53248".to_owned());
    let cluster = setup.start().await;
    let mut client = cluster.client(0).await;
    let member = client.status().await.unwrap().header().unwrap().member_id();
    client.put("first", "a".repeat(64), None).await.unwrap();
    let written = fill(&mut client, "second", &[b'b'; 4096]).await;
    assert!((5..=13).contains(&written), "{written} times 4 KiB fit into 52 KiB");

    assert!(alarms(&mut client).await.contains(&(member, AlarmType::Nospace)));
    assert_no_space(cluster.client(1).await.put("third", "a", None).await);
    assert_no_space(client.lease_grant(60, None).await);
    client.delete("first", None).await.unwrap();
    // The server under test may be etcd, which rejects this.
    if !super::members::tests_etcd() {
        assert!(client.txn(kubernetes_compaction()).await.unwrap().succeeded());
    }

    let before = client.status().await.unwrap().db_size();
    compact(&mut client).await;
    for i in 0..3 {
        cluster.client(i).await.defragment().await.unwrap();
    }
    let after = client.status().await.unwrap().db_size();
    assert!(after < before / 4, "{before} bytes became {after}");
    assert_no_space(client.put("third", "a", None).await);
    for (member, kind) in alarms(&mut client).await {
        let mut options = etcd_client::AlarmOptions::new();
        options.with_member(member);
        client.alarm(AlarmAction::Deactivate, kind, Some(options)).await.unwrap();
    }
    client.put("third", "a", None).await.unwrap();
    assert_eq!(alarms(&mut client).await, []);
}

#[tokio::test]
async fn alarm_auto_disarms_after_compaction() {
    let mut setup = Setup::new(1);
    setup.flags.push("--quota-backend-bytes=1000000".to_owned());
    setup.flags.push("--auto-disarm-nospace".to_owned());
    let cluster = setup.start().await;
    let mut client = cluster.client(0).await;
    fill(&mut client, "key", &[b'b'; 4096]).await;
    wait_alarms(&mut client, 1).await;
    compact(&mut client).await;
    wait_alarms(&mut client, 0).await;
    client.put("key", "a", None).await.unwrap();
}

/// Defragments member 0 once. Returns whether a write began and ended while that was in progress.
async fn writes_during_defragmentation(cluster: &Cluster) -> bool {
    let is_in_progress = async || {
        let metrics = http::get(cluster.client_address(0), "/metrics").await.body;
        metrics.lines().any(|line| line == "etcd_disk_defrag_inflight 1")
    };
    let (mut writer, mut other) = (cluster.client(0).await, cluster.client(0).await);
    let defrag = tokio::spawn(async move { other.defragment().await });
    let mut is_served = false;
    while !is_served && !defrag.is_finished() {
        if is_in_progress().await {
            writer.put("key", "value", None).await.unwrap();
            is_served = is_in_progress().await;
        }
    }
    defrag.await.unwrap().unwrap();
    is_served
}

#[tokio::test]
async fn serves_during_defragmentation() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0).await;
    // The time to rewrite the live rows must be much longer than a write.
    for batch in 0..400 {
        let puts = (0..100).map(|key| TxnOp::put(format!("{batch}/{key}"), "", None));
        client.txn(Txn::new().and_then(Vec::from_iter(puts))).await.unwrap();
        client.put("history", vec![batch as u8; 75_000], None).await.unwrap();
    }
    compact(&mut client).await;
    let before = client.status().await.unwrap();
    // On a busy machine, a defragmentation can end before the first write.
    until("a write during a defragmentation", async || {
        expect(writes_during_defragmentation(&cluster).await, "none has completed")
    })
    .await;
    let after = client.status().await.unwrap();
    assert!(after.db_size() < before.db_size() / 5, "{before:?} {after:?}");
    for line in ["starting defragment", "finished defragmenting directory", "finished defragment"] {
        cluster.wait_log(0, &format!("\"msg\":\"{line}\"")).await;
    }
}

#[tokio::test]
async fn writes_that_wait_for_a_quorum_count_towards_quota() {
    let mut setup = Setup::new(3).with_stable_leader();
    setup.flags.push("--quota-backend-bytes=2000000".to_owned());
    let cluster = setup.start().await;
    let leader = cluster.leader().await;
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    let client = cluster.client(leader).await;
    let put = async |key: u8| {
        // Spread over several samples of the store's size.
        sleep(Duration::from_millis(15) * key.into()).await;
        let mut value = vec![0; 200_000];
        rand::rng().fill_bytes(&mut value);
        client.kv_client().put([key], value, None).await.is_ok()
    };
    let resume = async {
        until("all puts to arrive", async || {
            let started = http::metric(cluster.client_address(leader), "grpc_server_started_total");
            let started = started.await;
            expect(started >= 50.0, started)
        })
        .await;
        cluster.resume(&followers);
    };
    cluster.pause(&followers);
    let (outcomes, ()) = tokio::join!(join_all((0..50).map(put)), resume);
    let written = outcomes.into_iter().filter(|is_written| *is_written).count();
    assert!((5..=10).contains(&written), "{written} times 200 kB fit into 2 MB");
}

#[tokio::test]
async fn automatic_compaction_needs_no_user() {
    let mut setup = Setup::new(1);
    setup.flags.extend(["--auto-compaction-retention=1s", "--bcrypt-cost=4"].map(String::from));
    let cluster = setup.start().await;
    let mut client = cluster.client(0).await;
    client.user_add("root", "root", None).await.unwrap();
    client.user_grant_role("root", "root").await.unwrap();
    client.auth_enable().await.unwrap();
    let root = Some(ConnectOptions::new().with_user("root", "root"));
    let mut client = Client::connect([cluster.endpoint(0)], root).await.unwrap();
    let first = client.put("key", "1", None).await.unwrap().header().unwrap().revision();
    client.put("key", "2", None).await.unwrap();
    until("the compaction", async || {
        let read = client.get("key", Some(GetOptions::new().with_revision(first))).await;
        let outcome = format!("{read:?}");
        expect(outcome.contains("has been compacted"), outcome)
    })
    .await;
}

#[tokio::test]
async fn compacted_revisions_do_not_count_towards_quota() {
    let mut setup = Setup::new(1);
    setup.flags.push("--quota-backend-bytes=1000000".to_owned());
    let cluster = setup.start().await;
    let mut client = cluster.client(0).await;
    for _ in 0..10 {
        for key in 0..4 {
            client.put(format!("key{key}"), vec![key; 50_000], None).await.unwrap();
        }
        compact(&mut client).await;
    }
    assert_eq!(alarms(&mut client).await, []);
}

#[tokio::test]
async fn removing_member_clears_its_alarms() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0).await;
    let local = client.status().await.unwrap().header().unwrap().member_id();
    let learner = etcd_client::MemberAddOptions::new().with_is_learner();
    let added = client.member_add([cluster.endpoint(0)], Some(learner)).await.unwrap();
    let other = added.member().unwrap().id();
    let (full, corrupt) = (AlarmType::Nospace, AlarmType::Corrupt);
    for (member, kind) in [(local, full), (other, full), (other, corrupt)] {
        let mut options = etcd_client::AlarmOptions::new();
        options.with_member(member);
        client.alarm(AlarmAction::Activate, kind, Some(options)).await.unwrap();
    }
    client.member_remove(other).await.unwrap();
    wait_alarms(&mut client, 1).await;
    assert_eq!(alarms(&mut client).await, [(local, full)]);
}

/// Writes to a file until the disk is full.
fn fill_disk(path: &Path) {
    let mut file = File::create(path).unwrap();
    for length in [1 << 20, 4096, 1] {
        while file.write_all(&vec![1; length]).is_ok() {}
    }
    let _ = file.sync_all();
}

#[tokio::test]
async fn full_disk_raises_alarm_without_crash() {
    let mut setup = Setup::new(1);
    let root = setup.data_dirs[0].parent().unwrap().to_owned();
    let disk = match Disk::create(&root, "small", 2) {
        Ok(disk) => disk,
        Err(err) => return orrery_testkit::machine::skip(&format!("no disk: {err}")),
    };
    setup.data_dirs[0] = disk.path().join("data");
    setup.flags.push("--auto-disarm-nospace".to_owned());
    let mut cluster = setup.start().await;
    let mut client = cluster.client(0).await;
    for round in 0..200 {
        client.put(format!("key{round}"), vec![round as u8; 10_000], None).await.unwrap();
    }
    // The first disk check creates it.
    let reserve = cluster.data_dir(0).join("member/reserve");
    until("the reserve", async || {
        expect(reserve.metadata().is_ok_and(|file| file.len() > 0), "none")
    })
    .await;
    let filler = disk.path().join("filler");
    let path = filler.clone();
    tokio::task::spawn_blocking(move || fill_disk(&path)).await.unwrap();
    wait_alarms(&mut client, 1).await;
    assert_no_space(client.put("key", "value", None).await);
    for round in 0..200 {
        client.delete(format!("key{round}"), None).await.unwrap();
    }
    compact(&mut client).await;
    std::fs::remove_file(&filler).unwrap();
    wait_alarms(&mut client, 0).await;
    client.put("key", "value", None).await.unwrap();
    cluster.stop(0).await;
    // Unmount first, because the disk is inside the cluster's directory.
    drop(disk);
    drop(cluster);
}
