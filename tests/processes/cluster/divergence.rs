//! Tests of members whose data has diverged from the cluster: reverted to an older disk image, or
//! restored from a different snapshot.
//!
//! Unless members compare histories, a reverted member hangs silently, and members restored from
//! different snapshots serve different data (etcd issues 13509 and 9096).

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use tempfile::TempDir;

use orrery_testkit::{
    directory::{copy, crash_copy},
    http,
    members::{Cluster, Setup, server_under_test},
    wait::until,
};

const DIVERGED: &str = "this member's data has diverged from the cluster";

/// Writes the key, retrying during elections.
async fn put(cluster: &Cluster, via: usize, value: &str) {
    until("a put", async || cluster.client(via).await.put("key", value, None).await).await;
}

/// Reads the key linearizably, retrying until the member responds.
async fn get(cluster: &Cluster, via: usize) -> String {
    let resp = until("a get", async || cluster.client(via).await.get("key", None).await).await;
    resp.kvs().iter().map(|kv| kv.value_str().unwrap()).collect()
}

/// Starts a member and asserts that it exits because of divergence. Returns the new log output.
async fn assert_diverged(cluster: &mut Cluster, i: usize) -> String {
    let before = cluster.log(i).len();
    cluster.spawn(i);
    assert!(!cluster.wait_exit(i).await.success());
    let log = cluster.log(i).split_off(before);
    assert!(log.contains(DIVERGED), "{log}");
    log
}

/// Stops a member, copies its data directory and restarts it.
async fn cold_copy(cluster: &mut Cluster, i: usize) -> TempDir {
    let image = TempDir::new().unwrap();
    cluster.stop(i).await;
    copy(cluster.data_dir(i), image.path()).unwrap();
    cluster.restart(&[i]).await.unwrap();
    image
}

fn revert(cluster: &mut Cluster, i: usize, image: &TempDir) {
    cluster.kill(&[i]);
    cluster.wipe(i);
    copy(image.path(), cluster.data_dir(i)).unwrap();
}

/// Starts 3 members with one key. Returns their indices, leader first.
async fn start_three(setup: Setup) -> (Cluster, [usize; 3]) {
    let cluster = setup.start().await;
    put(&cluster, 0, "early").await;
    let leader = cluster.leader().await;
    (cluster, [0, 1, 2].map(|n| (leader + n) % 3))
}

#[tokio::test]
async fn reverted_follower_exits_and_cannot_restart() {
    let (mut cluster, [leader, reverted, other]) = start_three(Setup::new(3)).await;
    let image = cold_copy(&mut cluster, reverted).await;
    put(&cluster, reverted, "late").await;
    revert(&mut cluster, reverted, &image);
    assert_diverged(&mut cluster, reverted).await;
    assert_eq!(get(&cluster, other).await, "late");

    // With the other members down, only the marker in its own data directory can stop it.
    cluster.kill(&[leader, other]);
    assert_diverged(&mut cluster, reverted).await;
    cluster.set_member_flags(reverted, &["--force-new-cluster"]);
    cluster.restart(&[reverted]).await.unwrap();
    put(&cluster, reverted, "alone").await;
}

/// Like a VM snapshot: the start counter does not reveal the revert.
#[tokio::test]
async fn follower_reverted_to_live_image_exits() {
    let (mut cluster, [_, reverted, other]) = start_three(Setup::new(3).with_stable_leader()).await;
    let image = TempDir::new().unwrap();
    crash_copy(cluster.data_dir(reverted), image.path());
    // With the other follower stopped, the write needs this one's acknowledgement.
    cluster.stop(other).await;
    put(&cluster, reverted, "late").await;
    revert(&mut cluster, reverted, &image);
    let log = assert_diverged(&mut cluster, reverted).await;
    assert!(log.contains("which this member had acknowledged"), "{log}");
}

#[tokio::test]
async fn reverted_member_does_not_vote() {
    let (mut cluster, [leader, reverted, other]) = start_three(Setup::new(3)).await;
    let image = cold_copy(&mut cluster, reverted).await;
    put(&cluster, reverted, "late").await;
    // Wait until `other` has connected to the process started after the copy.
    let is_connected = |log: &str| log.matches("established TCP").count() >= 3;
    cluster.wait_log_until(other, "a third connection", is_connected).await;
    get(&cluster, other).await;
    cluster.kill(&[leader]);
    revert(&mut cluster, reverted, &image);
    assert_diverged(&mut cluster, reverted).await;
    cluster.restart(&[leader]).await.unwrap();
    assert_eq!(get(&cluster, other).await, "late");
}

/// The reverted member and the one that missed the write have both restarted, so neither can detect
/// the loss.
#[tokio::test]
async fn member_exits_if_cluster_lost_its_committed_write() {
    let (mut cluster, [leader, reverted, other]) = start_three(Setup::new(3)).await;
    let image = cold_copy(&mut cluster, reverted).await;
    cluster.stop(other).await;
    // The commit index is persisted with the next write.
    for value in ["late", "later", "latest"] {
        put(&cluster, leader, value).await;
    }
    cluster.kill(&[leader]);
    revert(&mut cluster, reverted, &image);
    cluster.restart(&[reverted, other]).await.unwrap();
    assert_eq!(get(&cluster, other).await, "early");
    let log = assert_diverged(&mut cluster, leader).await;
    assert!(log.contains("may hold acknowledged writes that the cluster has lost"), "{log}");
}

#[tokio::test]
async fn reverted_member_rejoins_automatically() {
    let token = tempfile::NamedTempFile::new().unwrap();
    fs::write(token.path(), "0123456789abcdef".repeat(4)).unwrap();
    let mut setup = Setup::new(3);
    setup.flags.push(format!("--join-token-file={}", token.path().display()));
    let (mut cluster, [leader, reverted, _]) = start_three(setup).await;
    let image = cold_copy(&mut cluster, reverted).await;
    put(&cluster, reverted, "late").await;
    revert(&mut cluster, reverted, &image);
    cluster.set_member_flags(reverted, &[&format!("--join={}", cluster.peer_url(leader))]);
    cluster.spawn(reverted);
    cluster.wait_log(reverted, "joining as a new member").await;
    assert_eq!(get(&cluster, reverted).await, "late");
}

#[tokio::test]
async fn all_members_can_be_reverted_together() {
    let (mut cluster, _) = start_three(Setup::new(3)).await;
    let copies = [(); 3].map(|()| TempDir::new().unwrap());
    cluster.kill(&[0, 1, 2]);
    for (i, image) in copies.iter().enumerate() {
        copy(cluster.data_dir(i), image.path()).unwrap();
    }
    cluster.restart(&[0, 1, 2]).await.unwrap();
    put(&cluster, 0, "late").await;
    copies.iter().enumerate().for_each(|(i, image)| revert(&mut cluster, i, image));
    cluster.restart(&[0, 1, 2]).await.unwrap();
    for i in 0..3 {
        assert_eq!(get(&cluster, i).await, "early");
    }
}

/// Saves one snapshot file for each value of the key.
async fn snapshots(values: &[&str], dir: &Path) -> Vec<PathBuf> {
    let source = Cluster::start(1).await;
    let mut files = Vec::new();
    for value in values {
        put(&source, 0, value).await;
        let mut stream = source.client(0).await.snapshot().await.unwrap();
        let mut bytes = Vec::new();
        while let Some(chunk) = stream.message().await.unwrap() {
            bytes.extend_from_slice(chunk.blob());
        }
        files.push(dir.join(value));
        fs::write(dir.join(value), bytes).unwrap();
    }
    files
}

fn restore(cluster: &Cluster, i: usize, snapshot: &Path) {
    let mut command = Command::new(server_under_test());
    command.args(["snapshot", "restore"]).arg(snapshot).args(cluster.identity_flags(i));
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// The restore gives the cluster and its members their old IDs.
#[tokio::test]
async fn member_that_missed_a_restore_does_not_stop_the_restored_ones() {
    let dir = TempDir::new().unwrap();
    let files = snapshots(&["restored"], dir.path()).await;
    let mut cluster = Cluster::start(3).await;
    put(&cluster, 2, "old").await;
    cluster.kill(&[0, 1, 2]);
    for i in [0, 1] {
        cluster.wipe(i);
        restore(&cluster, i, &files[0]);
    }
    cluster.restart(&[0, 1]).await.unwrap();
    cluster.spawn(2);
    for i in [0, 1] {
        cluster.wait_process_log(i, "data directory is not the one recorded").await;
    }
    put(&cluster, 0, "new").await;
    cluster.kill(&[0, 1]);
    cluster.restart(&[0, 1]).await.unwrap();
    assert_eq!(get(&cluster, 1).await, "new");

    cluster.kill(&[2]);
    cluster.wipe(2);
    restore(&cluster, 2, &files[0]);
    cluster.restart(&[2]).await.unwrap();
    assert_eq!(get(&cluster, 2).await, "new");
}

#[tokio::test]
async fn member_restored_from_minority_snapshot_exits() {
    let dir = TempDir::new().unwrap();
    let files = snapshots(&["older", "newer"], dir.path()).await;
    // The majority must win regardless of snapshot age or digest.
    for (outlier, common, value) in [(0, 1, "newer"), (1, 0, "older")] {
        let mut cluster = Setup::new(3).prepare();
        for (i, file) in [outlier, common, common].into_iter().enumerate() {
            restore(&cluster, i, &files[file]);
            cluster.spawn(i);
        }
        assert!(!cluster.wait_exit(0).await.success());
        assert!(cluster.log(0).contains("restore all members from the same snapshot"));
        assert_eq!([get(&cluster, 1).await, get(&cluster, 2).await], [value; 2]);
    }
}

/// The vote requests of a later leader do not show which snapshot it was restored from.
#[tokio::test]
async fn member_restored_from_minority_snapshot_exits_under_later_leader() {
    let dir = TempDir::new().unwrap();
    let files = snapshots(&["older", "newer"], dir.path()).await;
    // The leader's probes depend on the order of the digests.
    for (outlier, common) in [(0, 1), (1, 0)] {
        let mut cluster = Setup::new(3).prepare();
        for (i, file) in [outlier, common, common].into_iter().enumerate() {
            restore(&cluster, i, &files[file]);
        }
        cluster.restart(&[1, 2]).await.unwrap();
        put(&cluster, 1, "later").await;
        cluster.kill(&[1, 2]);
        cluster.restart(&[1, 2]).await.unwrap();
        cluster.spawn(0);
        assert!(!cluster.wait_exit(0).await.success());
        assert!(cluster.log(0).contains("restore all members from the same snapshot"));
    }
}

#[tokio::test]
async fn members_restored_from_three_snapshots_elect_no_leader() {
    let dir = TempDir::new().unwrap();
    let mut cluster = Setup::new(3).prepare();
    for (i, file) in snapshots(&["a", "b", "c"], dir.path()).await.iter().enumerate() {
        restore(&cluster, i, file);
        cluster.spawn(i);
    }
    for i in 0..3 {
        cluster.wait_log(i, "the candidate from a different snapshot").await;
    }
    for i in 0..3 {
        let metrics = http::get(cluster.client_address(i), "/metrics").await.body;
        assert!(metrics.contains("\netcd_server_has_leader 0\n"), "{metrics}");
    }
}

#[tokio::test]
async fn empty_members_adopt_restored_state() {
    let dir = TempDir::new().unwrap();
    let mut cluster = Setup::new(3).prepare();
    restore(&cluster, 0, &snapshots(&["saved"], dir.path()).await[0]);
    cluster.spawn(0);
    until("the restored member", async || {
        let response = http::try_get(cluster.client_address(0), "/livez").await;
        let response = response.map_err(|error| error.to_string())?;
        (response.status == 200).then_some(()).ok_or(response.body)
    })
    .await;
    cluster.restart(&[1, 2]).await.unwrap();
    for i in 0..3 {
        assert_eq!(get(&cluster, i).await, "saved");
    }
}

#[tokio::test]
async fn restored_member_exits_if_cluster_bootstrapped_empty() {
    let dir = TempDir::new().unwrap();
    let mut cluster = Setup::new(3).prepare();
    restore(&cluster, 0, &snapshots(&["saved"], dir.path()).await[0]);
    cluster.restart(&[1, 2]).await.unwrap();
    cluster.spawn(0);
    assert!(!cluster.wait_exit(0).await.success());
    assert!(cluster.log(0).contains("from a different snapshot or from none"));
}

#[tokio::test]
async fn member_with_minority_digest_exits() {
    let (mut cluster, [leader, outlier, _]) = start_three(Setup::new(3)).await;
    cluster.stop(outlier).await;
    cluster.set_environment(&[("FAILPOINTS", "value-changed=return")]);
    cluster.restart(&[outlier]).await.unwrap();
    if !cluster.startup_log(outlier).await.contains("failpoint enabled") {
        return orrery_testkit::machine::skip("the server under test has no failpoints");
    }
    put(&cluster, leader, "to be changed").await;
    assert!(!cluster.wait_exit(outlier).await.success());
    assert!(cluster.log(outlier).contains("differs from that of the majority"));
    assert_diverged(&mut cluster, outlier).await;
    assert_eq!(get(&cluster, leader).await, "to be changed");
}
