//! `--restore`: earlier states, idle times, drills, and `orrery recover` beside a backup.

use std::{fs, path::PathBuf};

use super::{
    auto_bootstrap::{wait_for_backup, wipe},
    listed::Listed,
};
use orrery_proto::mark::{format_time, now_ms};
use orrery_testkit::wait::until;

/// Starts a cluster whose backup has the key `k1` at revision 2.
async fn backed_up(members: &[usize]) -> Listed {
    let mut listed = Listed::prepare(members.len(), members.len());
    listed.set_backup_flags(&[]);
    listed.cluster.restart(members).await.unwrap();
    put(&listed, 0, "k1").await;
    listed
}

async fn put(listed: &Listed, i: usize, key: &str) {
    listed.put(i, key).await;
    wait_for_backup(listed, i).await;
}

/// Restores the members by `flags`, and returns their keys and revision.
async fn restore(listed: &mut Listed, members: &[usize], flags: &[&str]) -> (String, i64) {
    wipe(listed, members);
    listed.set_backup_flags(flags);
    listed.cluster.restart(members).await.unwrap();
    let keys = listed.keys(0, "k").await.1.join(" ");
    wait_for_backup(listed, 0).await;
    let response = listed.cluster.client(0).await.get("k", None).await.unwrap();
    (keys, response.header().unwrap().revision())
}

/// Returns the flag that selects the running cluster's history.
async fn history_flag(listed: &Listed) -> String {
    let status = listed.tool("backup status -w json").await.stdout;
    let status: serde_json::Value = serde_json::from_slice(&status).unwrap();
    format!("--restore-history={}", status["history"].as_str().unwrap())
}

/// Returns `flag` with the URL of the cluster's backup, and the flag for its key.
fn store_flags(listed: &Listed, flag: &str) -> [String; 2] {
    [
        format!("{flag}=file://{}", listed.path("backup").display()),
        format!("--backup-key-file={}", listed.path("secret").display()),
    ]
}

#[tokio::test]
async fn repeated_restores_keep_the_operators_choice_and_raise_the_revision() {
    let all = [0, 1, 2];
    let mut listed = backed_up(&all).await;
    put(&listed, 0, "k2").await;
    let first = history_flag(&listed).await;
    for (flags, keys, revision) in [
        (&["--restore=2"][..], "k1", 1_000_000_002),
        (&["--restore=latest"], "k1", 2_000_000_002),
        (&["--restore=3", &first], "k1 k2", 3_000_000_003),
        (&["--restore=latest"], "k1 k2", 4_000_000_003),
    ] {
        assert_eq!(restore(&mut listed, &all, flags).await, (keys.to_owned(), revision));
    }
}

#[tokio::test]
async fn drill_in_the_same_store_makes_a_restore_wait_for_a_choice() {
    let (mut production, mut drill) = (backed_up(&[0]).await, Listed::prepare(1, 1));
    let [to, key] = store_flags(&production, "--backup-to");
    drill.set_flags(&[&to, &key, "--restore=latest"]);
    drill.cluster.restart(&[0]).await.unwrap();
    put(&drill, 0, "k-drill").await;
    put(&production, 0, "k2").await;
    let history = history_flag(&production).await;

    wipe(&mut production, &[0]);
    production.set_backup_flags(&["--restore=latest"]);
    production.spawn(&[0]);
    production.wait_reason(0, "choose with --restore-history").await;
    assert_eq!(restore(&mut production, &[0], &["--restore=latest", &history]).await.0, "k1 k2");

    // The flag is left set, and no longer names the history with the newest writes.
    wipe(&mut production, &[0]);
    production.spawn(&[0]);
    production.wait_reason(0, "was replaced by").await;
}

#[tokio::test]
async fn restore_from_only_reads_and_never_replaces_the_clusters_own_backup() {
    let (production, mut drill) = (backed_up(&[0]).await, Listed::prepare(1, 1));
    let [from, _] = store_flags(&production, "--restore-from");
    drill.set_backup_flags(&[&from, "--restore=latest"]);
    drill.cluster.restart(&[0]).await.unwrap();
    put(&drill, 0, "k2").await;
    assert_eq!(drill.keys(0, "k").await.1, ["k1", "k2"]);
    assert_eq!(fs::read_dir(production.path("backup")).unwrap().count(), 1);

    wipe(&mut drill, &[0]);
    drill.spawn(&[0]);
    drill.wait_reason(0, "remove --restore-from").await;
}

#[tokio::test]
async fn idle_time_is_covered_and_does_not_change_the_restored_cluster() {
    let listed = backed_up(&[0]).await;
    let flags = store_flags(&listed, "--backup").join(" ");
    let restore = async |dir: &str, to: &str| {
        let dir = listed.path(dir).display().to_string();
        let output = listed
            .tool(&format!("backup restore -w json {flags} --data-dir={dir} --to={to}"))
            .await;
        let json: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        json["cluster"].as_str().map(str::to_owned).ok_or(format!("{output:?}"))
    };
    let (before, time) = (restore("before", "2").await.unwrap(), format_time(now_ms()));
    assert_eq!(until("an idle time", async || restore("idle", &time).await).await, before);
    assert_eq!(restore("after", "2").await, Ok(before));
}

#[tokio::test]
async fn restore_needs_a_choice_about_encryption_and_reports_the_read_mode() {
    let mut listed = backed_up(&[0]).await;
    // No checkpoint follows this restart.
    fs::write(listed.path("master"), "fedcba9876543210".repeat(4)).unwrap();
    let key = format!("--encryption-key-file={}", listed.path("master").display());
    listed.cluster.stop(0).await;
    listed.set_backup_flags(&[&key]);
    listed.cluster.restart(&[0]).await.unwrap();
    listed.succeeds("read-mode set leader-lease").await;
    put(&listed, 0, "k2").await;

    let flags = store_flags(&listed, "--backup").join(" ");
    let command = |flag: &str, name: &str| {
        format!("backup restore {flags} {flag}={}", listed.path(name).display())
    };
    listed.refuses(&command("--to=2 --data-dir", "a"), "of an encrypted cluster").await;
    listed.refuses(&command("--snapshot", "a"), "--encrypt-with=none").await;
    assert!(!listed.path("a").exists());
    listed.succeeds(&command("--encrypt-with=none --snapshot", "a")).await;
    let output = listed.tool(&command(&format!("{key} --data-dir"), "b")).await;
    let warnings = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && warnings.contains("read-mode set leader-lease"),
        "{output:?}"
    );

    wipe(&mut listed, &[0]);
    listed.set_backup_flags(&["--restore=latest", "--encrypt-with=auto"]);
    listed.spawn(&[0]);
    listed.wait_reason(0, "of an encrypted cluster").await;
    let flags = ["--restore=latest", "--encrypt-with=none"];
    assert_eq!(restore(&mut listed, &[0], &flags).await.0, "k1 k2");
}

#[tokio::test]
async fn pruning_error_lasts_until_its_cause_is_gone() {
    let mut listed = backed_up(&[0]).await;
    // A directory cannot be deleted like an object. Its name also makes a restore test due.
    let only = |dir: PathBuf| fs::read_dir(dir).unwrap().next().unwrap().unwrap().path();
    let obstacle =
        only(only(listed.path("backup"))).join("trials/00000000000000000001-0-t0-i0-r0-m0-b0-0");
    fs::create_dir_all(&obstacle).unwrap();
    let flags = ["--backup-retention-days=0", "--backup-checkpoint-bytes=1"];
    // The second leader's test is due only because the first has not recorded its own.
    for _ in 0..2 {
        listed.cluster.kill(&[0]);
        listed.set_backup_flags(&flags);
        listed.cluster.restart(&[0]).await.unwrap();
        until("a pruning error", async || {
            let error = String::from_utf8(listed.tool("backup status").await.stderr).unwrap();
            error.contains("cannot prune").then_some(()).ok_or(error)
        })
        .await;
        let write = async {
            loop {
                listed.put(0, "k2").await;
                tokio::time::sleep(std::time::Duration::from_millis(100)).await;
            }
        };
        tokio::select! {
            () = listed.cluster.wait_log_again(0, "uploaded backup checkpoint") => {}
            () = write => {}
        }
        listed.refuses("backup status", "cannot prune").await;
    }
    fs::remove_dir(obstacle).unwrap();
    until("a repeated pruning", async || {
        let output = listed.tool("backup status").await;
        output.status.success().then_some(()).ok_or(format!("{output:?}"))
    })
    .await;
}

#[tokio::test]
async fn recovery_refuses_a_survivor_that_is_behind_the_backup() {
    let mut listed = backed_up(&[0, 1, 2]).await;
    listed.keys(2, "k").await;
    listed.cluster.stop(2).await;
    put(&listed, 0, "k2").await;
    listed.cluster.kill(&[0, 1]);
    listed.spawn(&[2]);
    let recover = format!("recover --accept-data-loss --endpoints={}", listed.cluster.endpoint(2));
    until("a refusal", async || {
        let output = listed.tool(&recover).await;
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success());
        error.contains("restore the backup instead").then_some(()).ok_or(error)
    })
    .await;
    listed.succeeds(&format!("{recover} --ignore-backup")).await;
    assert_eq!(listed.keys(2, "k").await.1, ["k1"]);
}

#[tokio::test]
async fn restored_cluster_does_not_adopt_a_wrong_backup_key() {
    let (listed, mut copy) =
        (backed_up(&[0]).await, orrery_testkit::members::Setup::new(1).prepare());
    let [to, key] = store_flags(&listed, "--backup-to");
    let mut tool = tokio::process::Command::new(orrery_testkit::members::server_under_test());
    let output = tool.args(["backup", "restore", &to, &key]).args(copy.identity_flags(0)).output();
    let output = output.await.unwrap();
    assert!(output.status.success(), "{output:?}");
    fs::write(listed.path("wrong"), "fedcba9876543210".repeat(4)).unwrap();
    copy.set_flags(&[&to, &format!("--backup-key-file={}", listed.path("wrong").display())]);
    copy.restart(&[0]).await.unwrap();
    copy.wait_log(0, "with another key").await;
}

#[tokio::test]
async fn undo_accepts_a_time_between_a_restart_and_the_first_write() {
    let mut listed = Listed::prepare(1, 1);
    listed.set_flags(&[]);
    listed.cluster.restart(&[0]).await.unwrap();
    listed.cluster.stop(0).await;
    listed.cluster.restart(&[0]).await.unwrap();
    let undo = async || {
        let output =
            listed.tool(&format!("undo --prefix k --dry-run --to {}", format_time(now_ms()))).await;
        output.status.success().then_some(()).ok_or_else(|| format!("{output:?}"))
    };
    until("a covered time", undo).await;
}
