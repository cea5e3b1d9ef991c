//! Passphrases as keys: refused for new data, and accepted where data is carried over.

use std::fs;

use super::{
    auto_bootstrap::{wait_for_backup, wipe},
    listed::Listed,
};
use orrery_backup::encryption::Keys;
use orrery_proto::care::BackupCheckpoint;
use orrery_testkit::wait::until;

const PASSPHRASE: &str = "a passphrase with several words";
const REFUSAL: &str = "line 1 is not hex or base64";

/// Waits until `orrery status` fails with the finding `code`.
async fn wait_finding(listed: &Listed, code: &str) {
    until(code, async || {
        let output = listed.tool("status -w json").await;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        (!output.status.success() && text.contains(code)).then_some(()).ok_or(text)
    })
    .await;
}

#[tokio::test]
async fn passphrase_serves_a_replacement_and_a_restore_but_no_new_cluster() {
    let mut listed = Listed::prepare(2, 2);
    let (file, key) = (listed.path("master"), fs::read(listed.path("secret")).unwrap());
    let flag = format!("--encryption-key-file={}", file.display());
    fs::write(&file, PASSPHRASE).unwrap();
    listed.set_backup_flags(&[&flag]);
    listed.spawn(&[0, 1]);
    listed.wait_reason(0, REFUSAL).await;
    listed.wait_reason(1, REFUSAL).await;
    fs::write(&file, key).unwrap();
    listed.wait_voters(&[0, 1]).await;
    listed.put(0, "k").await;
    wait_for_backup(&listed, 0).await;

    // The member that does not restore the backup itself joins the other.
    wipe(&mut listed, &[0, 1]);
    fs::write(&file, PASSPHRASE).unwrap();
    listed.set_backup_flags(&[&flag, "--restore=latest"]);
    listed.cluster.restart(&[0, 1]).await.unwrap();
    listed.wait_voters(&[0, 1]).await;

    listed.succeeds("members set m0").await;
    wipe(&mut listed, &[1]);
    listed.set_backup_flags(&[&flag]);
    listed.spawn(&[1]);
    listed.succeeds("members set m0 m1").await;
    listed.wait_voters(&[0, 1]).await;
    assert_eq!(listed.keys(1, "k").await.1, ["k"]);
    wait_finding(&listed, "master-key-weak").await;
}

#[tokio::test]
async fn passphrase_continues_a_backup_but_begins_none() {
    let mut listed = Listed::prepare(1, 1);
    listed.set_backup_flags(&[]);
    listed.cluster.restart(&[0]).await.unwrap();
    listed.put(0, "k").await;
    wait_for_backup(&listed, 0).await;

    let (old, new) = (listed.path("secret"), listed.path("passphrase"));
    fs::write(&new, PASSPHRASE).unwrap();
    let current = format!("--backup-key-file={}", new.display());
    listed.set_backup_flags(&[&current, &format!("--backup-other-key-files={}", old.display())]);
    listed.cluster.kill(&[0]);
    listed.cluster.restart(&[0]).await.unwrap();
    listed.cluster.wait_log(0, REFUSAL).await;

    // Give the checkpoints the passphrase, as if they had always had it.
    let keys = Keys::read(&new, &[old]).unwrap();
    let root = listed.path("backup");
    let list = |dir: std::path::PathBuf| fs::read_dir(dir).unwrap().map(|e| e.unwrap().path());
    for path in list(root.clone()).flat_map(list).flat_map(|dir| list(dir.join("checkpoints"))) {
        let name = path.strip_prefix(&root).unwrap().to_str().unwrap();
        let object = fs::read(&path).unwrap().into();
        let manifest: BackupCheckpoint = keys.decrypt(name, object).unwrap();
        fs::write(&path, keys.encrypt(name, &manifest)).unwrap();
    }
    listed.put(0, "l").await;
    wait_for_backup(&listed, 0).await;
    wait_finding(&listed, "secret-weak").await;
}

#[tokio::test]
async fn rotation_covers_or_names_data_that_was_set_aside() {
    let mut listed = Listed::prepare(2, 2);
    let (file, old) = (listed.path("master"), "89abcdef01234567".repeat(4));
    fs::write(&file, &old).unwrap();
    listed.set_flags(&[&format!("--encryption-key-file={}", file.display())]);
    listed.cluster.restart(&[0, 1]).await.unwrap();
    listed.succeeds("members set m0").await;
    listed.wait_reason(1, "removed from the cluster").await;
    listed.succeeds("members set m0 m1").await;
    listed.wait_voters(&[0, 1]).await;

    let new = "fedcba9876543210".repeat(4);
    fs::write(&file, format!("{new}\n{old}")).unwrap();
    let confirm = format!("encryption confirm {}", file.display());
    listed.succeeds(&confirm).await;
    fs::write(&file, new).unwrap();
    // A restart checks the keys again, now without the old master key.
    listed.cluster.kill(&[1]);
    listed.cluster.restart(&[1]).await.unwrap();
    listed.succeeds(&confirm).await;
    listed.refuses("encryption rotate", "removed-").await;
}
