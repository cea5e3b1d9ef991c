//! `--members-file`: bootstrap, rejoin and restore with unchanged flags.

use std::fs;

use super::listed::Listed;
use orrery_testkit::wait::until;

const ALL: [usize; 3] = [0, 1, 2];

pub(super) fn wipe(listed: &mut Listed, members: &[usize]) {
    listed.cluster.kill(members);
    members.iter().for_each(|i| listed.cluster.wipe(*i));
}

pub(super) async fn wait_for_backup(listed: &Listed, i: usize) {
    let resp = listed.cluster.client(i).await.get("k", None).await.unwrap();
    let revision = resp.header().unwrap().revision();
    until("the backup", async || {
        let status = listed.tool("backup status -w json").await.stdout;
        let status: serde_json::Value = serde_json::from_slice(&status).unwrap_or_default();
        (status["restorable"]["revision"] == revision).then_some(()).ok_or(status.to_string())
    })
    .await;
}

#[tokio::test]
async fn bootstraps_once_and_never_around_a_silent_member() {
    let mut listed = Listed::prepare(3, 3);
    listed.spawn(&[0, 1]);
    listed.wait_reason(0, "m2 does not respond").await;
    listed.cluster.spawn(2);
    listed.wait_voters(&ALL).await;
    listed.put(0, "k").await;
    let before = listed.keys(2, "k").await;

    wipe(&mut listed, &[0]);
    listed.cluster.spawn(0);
    assert_eq!(listed.keys(0, "k").await, before);
    listed.wait_voters(&ALL).await;

    listed.cluster.kill(&[2]);
    wipe(&mut listed, &[0, 1]);
    listed.spawn(&[0, 1]);
    listed.wait_reason(1, "m2 does not respond").await;
    listed.cluster.spawn(2);
    listed.wait_reason(1, "waiting to join: the cluster has no leader").await;
    until("recovery", async || {
        let endpoint = listed.cluster.endpoint(2);
        let output =
            listed.tool(&format!("recover --accept-data-loss --endpoints={endpoint}")).await;
        output.status.success().then_some(()).ok_or(format!("{output:?}"))
    })
    .await;
    listed.wait_voters(&ALL).await;
    assert_eq!(listed.keys(0, "k").await.1, ["k"]);

    wipe(&mut listed, &ALL);
    listed.cluster.restart(&ALL).await.unwrap();
    let (cluster, keys) = listed.keys(1, "k").await;
    assert!(cluster != before.0 && keys.is_empty());
}

#[tokio::test]
async fn waits_beside_a_backup_and_restores_when_told() {
    let mut listed = Listed::prepare(3, 3);
    listed.set_backup_flags(&["--restore=latest"]);
    listed.spawn(&ALL);
    listed.wait_reason(0, "has no backup").await;
    listed.cluster.kill(&ALL);
    listed.set_backup_flags(&[]);
    listed.cluster.restart(&ALL).await.unwrap();
    listed.put(0, "k1").await;
    wait_for_backup(&listed, 0).await;

    wipe(&mut listed, &ALL);
    listed.spawn(&ALL);
    listed.wait_reason(2, "has a backup; set --restore=latest").await;
    // As in a rolling update, the members learn the new flag one at a time.
    listed.set_backup_flags(&["--restore=latest"]);
    for i in ALL {
        listed.cluster.stop(i).await;
        listed.cluster.spawn(i);
    }
    listed.wait_voters(&ALL).await;
    assert_eq!(listed.keys(1, "k").await.1, ["k1"]);
    listed.put(0, "k2").await;
    wait_for_backup(&listed, 0).await;

    // The flag has no effect while the cluster exists, and later selects the newest history.
    wipe(&mut listed, &[1]);
    listed.cluster.spawn(1);
    assert_eq!(listed.keys(1, "k").await.1, ["k1", "k2"]);
    wipe(&mut listed, &ALL);
    listed.cluster.restart(&ALL).await.unwrap();
    assert_eq!(listed.keys(2, "k").await.1, ["k1", "k2"]);

    wipe(&mut listed, &ALL);
    listed.set_backup_flags(&["--restore=none"]);
    listed.cluster.restart(&ALL).await.unwrap();
    assert!(listed.keys(0, "k").await.1.is_empty());
}

#[tokio::test]
async fn corrupt_single_member_does_not_start_empty() {
    let mut listed = Listed::prepare(1, 1);
    listed.cluster.restart(&[0]).await.unwrap();
    listed.put(0, "k").await;
    listed.cluster.kill(&[0]);
    // A member with data does not depend on the file.
    fs::remove_file(listed.path("members")).unwrap();
    listed.cluster.restart(&[0]).await.unwrap();
    listed.cluster.kill(&[0]);
    listed.list(1);
    fs::remove_dir_all(listed.cluster.data_dir(0).join("member/state")).unwrap();
    listed.cluster.spawn(0);
    listed.wait_reason(0, "has data that was set aside").await;
    let put = listed.cluster.client(0).await.put("k", "", None).await;
    assert!(put.is_err());
}

#[tokio::test]
async fn witness_is_an_initial_member_and_read_member_joins() {
    let mut listed = Listed::prepare(4, 4);
    listed.cluster.set_member_flags(0, &["--role=witness"]);
    listed.cluster.set_member_flags(1, &["--role=read"]);
    listed.cluster.restart(&[0, 1, 2, 3]).await.unwrap();
    listed.put(1, "k").await;
    let list = listed.cluster.client(2).await.member_list().await.unwrap();
    let learners = list.members().iter().filter(|member| member.is_learner());
    assert_eq!(learners.map(|member| member.name()).collect::<Vec<_>>(), ["m1"]);
    assert_eq!(list.members().len(), 4);
}
