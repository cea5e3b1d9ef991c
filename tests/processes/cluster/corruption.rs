//! Tests that etcd's corruption checks detect a member whose store was modified offline.

use std::path::Path;

use etcd_client::{AlarmAction, AlarmType, Client};
use orrery_storage::{Location, Rows, Storage, tables::Table};

use super::members::{Cluster, Setup, tests_etcd};
use orrery_testkit::wait::{expect, until};

/// Starts 3 members with 10 keys. Returns `None` if the server under test is etcd.
async fn cluster(flags: &[&str]) -> Option<Cluster> {
    if tests_etcd() {
        orrery_testkit::machine::skip("etcd has another storage engine");
        return None;
    }
    let mut setup = Setup::new(3).with_stable_leader();
    setup.flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
    // These tests cover etcd's checks. Orrery's digest check would stop the member first.
    setup.flags.push("--digest-interval=0s".to_owned());
    let cluster = setup.start().await;
    let mut client = cluster.client(0).await;
    for round in 0..10 {
        client.put(format!("key{round}"), "value", None).await.unwrap();
    }
    Some(cluster)
}

/// Flips one bit of the latest revision in a stopped member's store.
fn corrupt(data_dir: &Path) {
    let storage = Storage::open(Location::Directory(&data_dir.join("member/state"))).unwrap();
    let snapshot = storage.snapshot();
    let mut cursor = snapshot.cursor(Table::Revisions);
    cursor.seek(&[]).unwrap();
    let (mut key, mut value) = (Vec::new(), Vec::new());
    while let Some((row_key, row)) = cursor.row() {
        (key, value) = (row_key.to_vec(), row.to_vec());
        cursor.step().unwrap();
    }
    *value.last_mut().expect("table is not empty") ^= 1;
    let mut batch = snapshot.batch();
    batch.put(Table::Revisions, &key, value);
    batch.write().unwrap();
    storage.flush().unwrap();
}

/// Stops a follower, corrupts its store and returns its index.
async fn corrupt_follower(cluster: &mut Cluster) -> usize {
    let victim = (cluster.leader().await + 1) % 3;
    // After this read it has applied every write, and it flushes them when it stops.
    cluster.client(victim).await.get("key0", None).await.unwrap();
    cluster.stop(victim).await;
    corrupt(cluster.data_dir(victim));
    victim
}

async fn wait_corrupt_alarm(client: &mut Client) -> Vec<u64> {
    until("an alarm", async || {
        let resp = client.alarm(AlarmAction::Get, AlarmType::Corrupt, None).await.unwrap();
        let members = Vec::from_iter(resp.alarms().iter().map(|alarm| alarm.member_id()));
        expect(!members.is_empty(), "none").map(|()| members)
    })
    .await
}

async fn assert_detected(flags: &[&str], compacts: bool) {
    let Some(mut cluster) = cluster(flags).await else { return };
    let victim = corrupt_follower(&mut cluster).await;
    cluster.restart(&[victim]).await.unwrap();
    let id = cluster.client(victim).await.status().await.unwrap().header().unwrap().member_id();
    let leader = cluster.leader().await;
    let mut client = cluster.client(leader).await;
    if compacts {
        let revision = client.status().await.unwrap().header().unwrap().revision();
        client.compact(revision, None).await.unwrap();
    }
    assert_eq!(wait_corrupt_alarm(&mut client).await, [id]);
    let err = client.put("key", "value", None).await.unwrap_err().to_string();
    assert!(err.contains("etcdserver: corrupt cluster"), "{err}");
    client.get("key1", None).await.unwrap();
    cluster.wait_log(leader, "found data inconsistency with peers").await;
}

#[tokio::test]
async fn periodic_check_detects_corruption() {
    Box::pin(assert_detected(&["--corrupt-check-time=1s"], false)).await;
}

#[tokio::test]
async fn compact_hash_check_detects_corruption() {
    let flags = ["--feature-gates=CompactHashCheck=true", "--compact-hash-check-time=1s"];
    Box::pin(assert_detected(&flags, true)).await;
}

#[tokio::test]
async fn initial_check_stops_corrupt_member() {
    let flags = ["--feature-gates=InitialCorruptCheck=true"];
    let Some(mut cluster) = cluster(&flags).await else { return };
    let victim = corrupt_follower(&mut cluster).await;
    cluster.restart(&[victim]).await.unwrap_err();
    let log = cluster.log(victim);
    assert!(log.contains("found different hash values from remote peer"), "{log}");
    assert!(log.contains("found data inconsistency with peers"), "{log}");
}

#[tokio::test]
async fn initial_check_passes_on_healthy_members() {
    let flags = ["--experimental-initial-corrupt-check=true"];
    let Some(mut cluster) = cluster(&flags).await else { return };
    let follower = (cluster.leader().await + 1) % 3;
    cluster.stop(follower).await;
    cluster.restart(&[follower]).await.unwrap();
    cluster.wait_process_log(follower, "initial corruption checking passed; no corruption").await;
    cluster.kill(&[0, 1, 2]);
    cluster.restart(&[0, 1, 2]).await.unwrap();
    // Members that start together must not block on each other's hash requests.
    let timed_out = |line: &str| {
        line.contains("failed hash kv request")
            && (line.contains("no reply in time") || line.contains("timed out"))
    };
    for i in 0..3 {
        let log = cluster.startup_log(i).await;
        assert!(!log.lines().any(timed_out), "{log}");
    }
}

#[tokio::test]
async fn member_without_log_files_starts_only_by_force() {
    let Some(mut cluster) = cluster(&[]).await else { return };
    cluster.stop(0).await;
    cluster.kill(&[1, 2]);
    let log_dir = cluster.data_dir(0).join("member/log");
    std::fs::remove_dir_all(&log_dir).unwrap();
    std::fs::create_dir(&log_dir).unwrap();

    cluster.restart(&[0]).await.unwrap_err();
    assert!(cluster.log(0).contains("is missing, and with it"), "{}", cluster.log(0));
    assert_eq!(std::fs::read_dir(&log_dir).unwrap().count(), 0);

    cluster.set_member_flags(0, &["--force-new-cluster"]);
    cluster.restart(&[0]).await.unwrap();
    assert_eq!(cluster.client(0).await.get("key9", None).await.unwrap().count(), 1);
}

#[tokio::test]
async fn member_without_log_and_newest_store_file_starts_only_by_force() {
    let Some(mut cluster) = cluster(&[]).await else { return };
    // The newest file must come from a flush. After four flushes, RocksDB would compact the older
    // keys into it, so empty level 0 and from then on flush only at a stop.
    cluster.client(0).await.defragment().await.unwrap();
    cluster.stop(0).await;
    cluster.set_flags(&[]);
    cluster.restart(&[0]).await.unwrap();
    cluster.client(0).await.put("later", "value", None).await.unwrap();
    cluster.stop(0).await;
    cluster.kill(&[1, 2]);
    let log_dir = cluster.data_dir(0).join("member/log");
    std::fs::remove_dir_all(&log_dir).unwrap();
    let list = |dir| std::fs::read_dir(dir).into_iter().flatten().map(|file| file.unwrap().path());
    let files = list(cluster.data_dir(0).join("member/state")).flat_map(list);
    let newest = files.filter(|path| path.extension().is_some_and(|end| end == "sst")).max();
    std::fs::remove_file(newest.unwrap()).unwrap();

    cluster.restart(&[0]).await.unwrap_err();
    assert_eq!(list(log_dir).count(), 0, "{}", cluster.log(0));
    cluster.set_member_flags(0, &["--force-new-cluster"]);
    cluster.restart(&[0]).await.unwrap();
    assert_eq!(cluster.client(0).await.get("key9", None).await.unwrap().count(), 1);
}
