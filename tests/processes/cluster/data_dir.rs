//! The data directory as scripts for etcd treat it, and with files missing.

use std::{fs, path::Path, process::Command};

use orrery_testkit::members::{Cluster, Setup};

/// Starts `setup`, and writes the key `a`.
async fn start_with_key(setup: Setup) -> Cluster {
    let cluster = setup.start().await;
    cluster.client(0).await.put("a", "1", None).await.unwrap();
    cluster
}

async fn has_key(cluster: &Cluster, i: usize) -> bool {
    cluster.client(i).await.get("a", None).await.unwrap().count() == 1
}

/// Asserts that member 0 exits with `reason` in its last line.
async fn assert_refuses(cluster: &mut Cluster, reason: &str) {
    cluster.restart(&[0]).await.unwrap_err();
    let log = cluster.log(0);
    assert!(log.lines().last().unwrap().contains(reason), "{log}");
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

#[tokio::test]
async fn member_starts_only_with_all_its_files() {
    let mut cluster = start_with_key(Setup::new(1)).await;
    cluster.kill(&[0]);
    let member = cluster.data_dir(0).join("member");
    let aside = cluster.data_dir(0).with_file_name("aside");
    let marker = "last-segment-0000000000000001";
    let log_is_missing = "is missing, and with it the latest writes";
    let losses: [(&[&str], &str); 5] = [
        (&["log/0000000000000001.log"], log_is_missing),
        (&["log", marker], log_is_missing),
        (&["state"], "the store in"),
        (&["log", "state", marker, "starts"], "the store in"),
        (&["orrery.json"], "orrery.json is missing"),
    ];
    let assert_refuses_without = async |cluster: &mut Cluster, lost: &[&str], reason| {
        let moves = lost.iter().enumerate();
        let moves: Vec<_> = moves
            .map(|(i, name)| (member.join(name), aside.with_extension(i.to_string())))
            .collect();
        moves.iter().for_each(|(from, to)| fs::rename(from, to).unwrap());
        assert_refuses(cluster, reason).await;
        moves.iter().for_each(|(from, to)| fs::rename(to, from).unwrap());
    };
    for (lost, reason) in losses {
        assert_refuses_without(&mut cluster, lost, reason).await;
    }
    cluster.set_flags(&["--force-new-cluster"]);
    assert_refuses_without(&mut cluster, &["log", "state"], "the store in").await;
    cluster.set_flags(&[]);
    cluster.restart(&[0]).await.unwrap();
    assert!(has_key(&cluster, 0).await);
}

#[tokio::test]
async fn member_directory_and_wal_dir_go_together() {
    let mut setup = Setup::new(1);
    let data_dir = setup.data_dirs[0].clone();
    let [wal, aside] = ["wal", "aside"].map(|name| data_dir.with_file_name(name));
    setup.flags.push(format!("--wal-dir={}", wal.display()));
    let mut cluster = start_with_key(setup).await;
    cluster.stop(0).await;

    let member = data_dir.join("member");
    for (lost, reason) in [(&member, "has no member"), (&wal, "this member's log is missing")] {
        fs::rename(lost, &aside).unwrap();
        assert_refuses(&mut cluster, reason).await;
        assert!(!lost.exists(), "{lost:?} could not be put back");
        fs::rename(&aside, lost).unwrap();
    }
    // The data directory may be on a volume that is not mounted yet, so the member does not rejoin.
    let wal_flag = format!("--wal-dir={}", wal.display());
    let token = data_dir.with_file_name("token");
    fs::write(&token, "0123456789abcdef".repeat(4)).unwrap();
    let token = format!("--join-token-file={}", token.display());
    cluster.set_flags(&[&wal_flag, &token, &format!("--join={}", cluster.peer_url(0))]);
    fs::rename(&member, &aside).unwrap();
    assert_refuses(&mut cluster, "has no member").await;
    fs::rename(&aside, &member).unwrap();

    cluster.set_flags(&[&wal_flag]);
    cluster.restart(&[0]).await.unwrap();
    assert!(has_key(&cluster, 0).await);
    cluster.stop(0).await;

    [&member, &wal].into_iter().for_each(|dir| fs::remove_dir_all(dir).unwrap());
    assert_eq!(names(&data_dir), [""; 0]);
    cluster.restart(&[0]).await.unwrap();
    assert!(!has_key(&cluster, 0).await);
}

/// The member keeps the flags with which it bootstrapped the cluster.
#[tokio::test]
async fn removed_member_joins_only_once_it_is_added_again() {
    let mut setup = Setup::new(3);
    setup.flags.push("--strict-reconfig-check=false".to_owned());
    let mut cluster = start_with_key(setup).await;
    let status = cluster.client(2).await.status().await.unwrap();
    let mut client = cluster.client(0).await;
    cluster.stop(2).await;
    client.member_remove(status.header().unwrap().member_id()).await.unwrap();
    cluster.spawn(2);
    assert!(cluster.wait_exit(2).await.success());
    assert_eq!(names(cluster.data_dir(2)), ["member"]);

    let added = client.member_add([cluster.peer_url(2)], None).await.unwrap();
    cluster.restart(&[2]).await.unwrap();
    let read = cluster.client(2).await.get("a", None).await.unwrap();
    assert_eq!(read.count(), 1);
    assert_eq!(read.header().unwrap().member_id(), added.member().unwrap().id());
    assert!(names(cluster.data_dir(2)).iter().any(|name| name.starts_with("removed-")));
}

#[tokio::test]
async fn data_that_a_forced_start_has_excluded_is_kept_as_such() {
    let mut setup = Setup::new(2);
    setup.flags.push("--strict-reconfig-check=false".to_owned());
    let mut cluster = start_with_key(setup).await;
    cluster.kill(&[0, 1]);
    cluster.set_flags(&["--force-new-cluster", "--strict-reconfig-check=false"]);
    cluster.restart(&[0]).await.unwrap();
    cluster.client(0).await.member_add([cluster.peer_url(1)], None).await.unwrap();
    cluster.set_flags(&[]);
    cluster.restart(&[1]).await.unwrap();
    let names = names(cluster.data_dir(1));
    assert!(names.iter().any(|name| name.starts_with("removed-by-force-")), "{names:?}");
}

#[tokio::test]
async fn no_cluster_begins_beside_data_that_was_set_aside() {
    let mut cluster = start_with_key(Setup::new(1)).await;
    cluster.stop(0).await;
    let aside = orrery_data_dir::quarantine(cluster.data_dir(0), None).unwrap();
    assert_refuses(&mut cluster, "has data that was set aside").await;

    let member = cluster.data_dir(0).join("member");
    fs::remove_dir_all(&member).unwrap();
    fs::rename(aside.join("member"), &member).unwrap();
    cluster.restart(&[0]).await.unwrap();
    assert!(has_key(&cluster, 0).await);
}

#[tokio::test]
async fn restored_directory_replaces_a_member_but_is_not_merged_with_it() {
    let mut cluster = start_with_key(Setup::new(1)).await;
    let [saved, restored, old] =
        ["saved.db", "restored", "old"].map(|name| cluster.data_dir(0).with_file_name(name));
    let snapshot = |arguments: &[&str]| {
        let mut command = Command::new(orrery_testkit::orrery());
        let output = command.arg("snapshot").args(arguments).arg(&saved).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    snapshot(&["save", "--endpoints", &cluster.endpoint(0)]);
    let identity = cluster.identity_flags(0);
    let mut restore = vec!["restore"];
    restore.extend(identity.iter().map(String::as_str).filter(|it| !it.starts_with("--data-dir")));
    restore.extend(["--data-dir", restored.to_str().unwrap()]);
    snapshot(&restore);
    cluster.client(0).await.delete("a", None).await.unwrap();

    // The member still runs, and must flush into neither directory.
    let member = cluster.data_dir(0).join("member");
    fs::rename(&member, &old).unwrap();
    fs::rename(restored.join("member"), &member).unwrap();
    assert!(!cluster.wait_exit(0).await.success());
    cluster.restart(&[0]).await.unwrap();
    assert!(has_key(&cluster, 0).await);
    cluster.stop(0).await;
    fs::remove_dir_all(&member).unwrap();
    fs::rename(&old, &member).unwrap();
    cluster.restart(&[0]).await.unwrap();
    assert!(!has_key(&cluster, 0).await);
    cluster.stop(0).await;

    snapshot(&restore);
    let mut copy = Command::new("cp");
    copy.arg("-r").arg(restored.join("member")).arg(cluster.data_dir(0));
    assert!(copy.status().unwrap().success());
    assert_refuses(&mut cluster, "the log of an earlier member").await;
}
