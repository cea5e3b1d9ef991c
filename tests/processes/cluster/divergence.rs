//! Tests of members whose data has diverged from the cluster: reverted to an older disk image, or
//! restored from a different snapshot.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use etcd_client::GetOptions;
use tempfile::TempDir;
use tokio::time::sleep;

use testkit::{
    directory::{copy, take_image},
    members::{Cluster, Setup, server_under_test},
};

/// Timeout for conditions that must eventually hold.
const PATIENCE: Duration = Duration::from_secs(30);

const POLL: Duration = Duration::from_millis(50);

const NOT_THE_CLUSTERS: &str = "the data of this member is not the cluster's";

/// Writes the key, retrying during elections.
async fn put(cluster: &Cluster, through: usize, value: &str) {
    let begin = Instant::now();
    while let Err(error) = cluster.client(through).await.put("key", value, None).await {
        assert!(begin.elapsed() < PATIENCE, "m{through}: put failed: {error}");
        sleep(POLL).await;
    }
}

/// Reads the key linearizably, retrying until the member responds.
async fn get(cluster: &Cluster, through: usize) -> String {
    let begin = Instant::now();
    loop {
        match cluster.client(through).await.get("key", None).await {
            Ok(got) => return got.kvs().iter().map(|kv| kv.value_str().unwrap()).collect(),
            Err(error) => assert!(begin.elapsed() < PATIENCE, "m{through}: {error}"),
        }
        sleep(POLL).await;
    }
}

async fn until_logged(cluster: &Cluster, at: usize, words: &str) {
    let begin = Instant::now();
    while !cluster.log(at).contains(words) {
        assert!(begin.elapsed() < PATIENCE, "m{at} did not log {words:?}:\n{}", cluster.log(at));
        sleep(POLL).await;
    }
}

/// Starts a member and asserts that it exits because of divergence. Returns the new log output.
async fn fails(cluster: &mut Cluster, at: usize) -> String {
    let before = cluster.log(at).len();
    cluster.spawn(at);
    assert!(!cluster.ended(at).await.success());
    let log = cluster.log(at).split_off(before);
    assert!(log.contains(NOT_THE_CLUSTERS), "{log}");
    log
}

/// Stops a member, copies its data directory and restarts it.
async fn copy_at_rest(cluster: &mut Cluster, at: usize) -> TempDir {
    let earlier = TempDir::new().unwrap();
    cluster.stop(at).await;
    copy(cluster.data_dir(at), earlier.path()).unwrap();
    cluster.restart(&[at]).await.unwrap();
    earlier
}

fn revert(cluster: &mut Cluster, at: usize, earlier: &TempDir) {
    cluster.kill(&[at]);
    cluster.wipe(at);
    copy(earlier.path(), cluster.data_dir(at)).unwrap();
}

/// Starts 3 members with one key. Returns their indices, leader first.
async fn three(setup: Setup) -> (Cluster, [usize; 3]) {
    let cluster = setup.start().await;
    put(&cluster, 0, "early").await;
    let leader = cluster.leader().await;
    (cluster, [0, 1, 2].map(|after| (leader + after) % 3))
}

#[tokio::test]
async fn a_reverted_follower_exits_and_does_not_start_again() {
    let (mut cluster, [leader, reverted, other]) = three(Setup::new(3)).await;
    let earlier = copy_at_rest(&mut cluster, reverted).await;
    put(&cluster, reverted, "late").await;
    revert(&mut cluster, reverted, &earlier);
    fails(&mut cluster, reverted).await;
    assert_eq!(get(&cluster, other).await, "late");

    // With the other members down, only the marker in its own data directory can stop it.
    cluster.kill(&[leader, other]);
    fails(&mut cluster, reverted).await;
    cluster.set_own_flags(reverted, &["--force-new-cluster"]);
    cluster.restart(&[reverted]).await.unwrap();
    put(&cluster, reverted, "alone").await;
}

/// Like a VM snapshot: the start counter does not reveal the revert.
#[tokio::test]
async fn a_follower_reverted_to_a_copy_of_its_running_self_exits() {
    let (mut cluster, [_, reverted, other]) = three(Setup::new(3)).await;
    let earlier = TempDir::new().unwrap();
    take_image(cluster.data_dir(reverted), earlier.path());
    // With the other follower stopped, the write needs this one's acknowledgement.
    cluster.stop(other).await;
    put(&cluster, reverted, "late").await;
    revert(&mut cluster, reverted, &earlier);
    let log = fails(&mut cluster, reverted).await;
    assert!(log.contains("which this member had acknowledged"), "{log}");
}

#[tokio::test]
async fn a_reverted_member_does_not_help_to_elect_a_leader() {
    let (mut cluster, [leader, reverted, other]) = three(Setup::new(3)).await;
    let earlier = copy_at_rest(&mut cluster, reverted).await;
    put(&cluster, reverted, "late").await;
    // Wait until `other` has connected to the process started after the copy.
    let connections = |cluster: &Cluster| cluster.log(other).matches("established TCP").count();
    let begin = Instant::now();
    while connections(&cluster) < 3 && begin.elapsed() < PATIENCE / 6 {
        sleep(POLL).await;
    }
    get(&cluster, other).await;
    cluster.kill(&[leader]);
    revert(&mut cluster, reverted, &earlier);
    fails(&mut cluster, reverted).await;
    cluster.restart(&[leader]).await.unwrap();
    assert_eq!(get(&cluster, other).await, "late");
}

/// The reverted member and the one that missed the write have both restarted, so neither can detect
/// the loss.
#[tokio::test]
async fn a_member_with_a_committed_write_that_the_others_have_lost_exits() {
    let (mut cluster, [leader, reverted, other]) = three(Setup::new(3)).await;
    let earlier = copy_at_rest(&mut cluster, reverted).await;
    cluster.stop(other).await;
    // The commit index is persisted with the next write.
    for value in ["late", "later", "latest"] {
        put(&cluster, leader, value).await;
    }
    cluster.kill(&[leader]);
    revert(&mut cluster, reverted, &earlier);
    cluster.restart(&[reverted, other]).await.unwrap();
    assert_eq!(get(&cluster, other).await, "early");
    let log = fails(&mut cluster, leader).await;
    assert!(log.contains("may hold acknowledged writes that the cluster has lost"), "{log}");
}

#[tokio::test]
async fn a_reverted_member_that_can_join_replaces_itself() {
    let token = tempfile::NamedTempFile::new().unwrap();
    fs::write(token.path(), "0123456789abcdef0123456789abcdef").unwrap();
    let mut setup = Setup::new(3);
    setup.flags.push(format!("--join-token-file={}", token.path().display()));
    let (mut cluster, [leader, reverted, _]) = three(setup).await;
    let earlier = copy_at_rest(&mut cluster, reverted).await;
    put(&cluster, reverted, "late").await;
    revert(&mut cluster, reverted, &earlier);
    cluster.set_own_flags(reverted, &[&format!("--join={}", cluster.peer_url(leader))]);
    cluster.spawn(reverted);
    until_logged(&cluster, reverted, "joining as a new member").await;
    assert_eq!(get(&cluster, reverted).await, "late");
}

#[tokio::test]
async fn all_members_can_be_reverted_together() {
    let (mut cluster, _) = three(Setup::new(3)).await;
    let copies = [(); 3].map(|()| TempDir::new().unwrap());
    cluster.kill(&[0, 1, 2]);
    for (at, earlier) in copies.iter().enumerate() {
        copy(cluster.data_dir(at), earlier.path()).unwrap();
    }
    cluster.restart(&[0, 1, 2]).await.unwrap();
    put(&cluster, 0, "late").await;
    copies.iter().enumerate().for_each(|(at, earlier)| revert(&mut cluster, at, earlier));
    cluster.restart(&[0, 1, 2]).await.unwrap();
    for at in 0..3 {
        assert_eq!(get(&cluster, at).await, "early");
    }
}

/// Saves one snapshot file for each value of the key.
async fn snapshots(values: &[&str], folder: &Path) -> Vec<PathBuf> {
    let source = Cluster::start(1).await;
    let mut files = Vec::new();
    for value in values {
        put(&source, 0, value).await;
        let mut parts = source.client(0).await.snapshot().await.unwrap();
        let mut bytes = Vec::new();
        while let Some(part) = parts.message().await.unwrap() {
            bytes.extend_from_slice(part.blob());
        }
        files.push(folder.join(value));
        fs::write(folder.join(value), bytes).unwrap();
    }
    files
}

fn restore(cluster: &Cluster, at: usize, snapshot: &Path) {
    let mut command = Command::new(server_under_test());
    command.args(["snapshot", "restore"]).arg(snapshot).args(cluster.identity_flags(at));
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[tokio::test]
async fn a_member_restored_from_another_snapshot_than_the_majority_exits() {
    let folder = TempDir::new().unwrap();
    let files = snapshots(&["older", "newer"], folder.path()).await;
    // The majority must win regardless of snapshot age or digest.
    for (odd, common, value) in [(0, 1, "newer"), (1, 0, "older")] {
        let mut cluster = Setup::new(3).prepare();
        for (at, file) in [odd, common, common].into_iter().enumerate() {
            restore(&cluster, at, &files[file]);
            cluster.spawn(at);
        }
        assert!(!cluster.ended(0).await.success());
        assert!(cluster.log(0).contains("restore all members from the same snapshot"));
        assert_eq!([get(&cluster, 1).await, get(&cluster, 2).await], [value; 2]);
    }
}

#[tokio::test]
async fn members_restored_from_three_snapshots_elect_no_leader() {
    let folder = TempDir::new().unwrap();
    let mut cluster = Setup::new(3).prepare();
    for (at, file) in snapshots(&["a", "b", "c"], folder.path()).await.iter().enumerate() {
        restore(&cluster, at, file);
        cluster.spawn(at);
    }
    for at in 0..3 {
        until_logged(&cluster, at, "the candidate from a different snapshot").await;
    }
    for at in 0..3 {
        assert_eq!(cluster.client(at).await.status().await.unwrap().leader(), 0);
    }
}

#[tokio::test]
async fn empty_members_take_the_state_of_a_restored_one_that_runs() {
    let folder = TempDir::new().unwrap();
    let mut cluster = Setup::new(3).prepare();
    restore(&cluster, 0, &snapshots(&["saved"], folder.path()).await[0]);
    cluster.spawn(0);
    let own = || Some(GetOptions::new().with_serializable());
    let begin = Instant::now();
    while cluster.client(0).await.get("key", own()).await.is_err() {
        assert!(begin.elapsed() < PATIENCE, "restored member did not start");
        sleep(POLL).await;
    }
    cluster.restart(&[1, 2]).await.unwrap();
    for at in 0..3 {
        assert_eq!(get(&cluster, at).await, "saved");
    }
}

#[tokio::test]
async fn a_restored_member_exits_if_empty_ones_have_formed_the_cluster() {
    let folder = TempDir::new().unwrap();
    let mut cluster = Setup::new(3).prepare();
    restore(&cluster, 0, &snapshots(&["saved"], folder.path()).await[0]);
    cluster.restart(&[1, 2]).await.unwrap();
    cluster.spawn(0);
    assert!(!cluster.ended(0).await.success());
    assert!(cluster.log(0).contains("from a different snapshot or from none"));
}

#[tokio::test]
async fn a_member_whose_keys_differ_from_the_majoritys_exits() {
    let (mut cluster, [leader, odd, _]) = three(Setup::new(3)).await;
    cluster.stop(odd).await;
    cluster.set_environment(&[("FAILPOINTS", "value-changed=return")]);
    cluster.restart(&[odd]).await.unwrap();
    if !cluster.log(odd).contains("broken on purpose") {
        return testkit::machine::announce("SKIPPED: the server under test has no failpoints");
    }
    put(&cluster, leader, "to be changed").await;
    assert!(!cluster.ended(odd).await.success());
    assert!(cluster.log(odd).contains("differs from that of the majority"));
    fails(&mut cluster, odd).await;
    assert_eq!(get(&cluster, leader).await, "to be changed");
}
