//! `orrery read-mode` against real members.

use std::{cell::Cell, fs, path::Path};

use super::listed::Listed;
use orrery_testkit::wait::{expect, until};

async fn start(flags: &[&str]) -> Listed {
    let mut listed = Listed::prepare(3, 3);
    listed.set_flags(flags);
    listed.cluster.restart(&[0, 1, 2]).await.unwrap();
    listed
}

/// Waits until all members use `mode`.
async fn all_use(listed: &Listed, mode: &str) {
    until(mode, async || {
        let output = listed.tool("read-mode show").await;
        let count = String::from_utf8_lossy(&output.stdout).matches(mode).count();
        (output.status.success() && count == 3).then_some(()).ok_or(format!("{output:?}"))
    })
    .await;
}

#[tokio::test]
async fn mode_changes_under_load_and_survives_a_restart() {
    let mut listed = start(&["--clock-error-bound=1ms"]).await;
    let is_done = Cell::new(false);
    let change = async {
        for mode in ["leader-lease", "commit-wait", "read-index", "commit-wait"] {
            listed.succeeds(&format!("read-mode set {mode} --force")).await;
            all_use(&listed, mode).await;
        }
        is_done.set(true);
    };
    let load = async {
        for round in (0..).take_while(|_| !is_done.get()) {
            let value = round.to_string();
            let mut reader = listed.cluster.client((round + 1) % 3).await;
            listed.cluster.client(round % 3).await.put("k", value.clone(), None).await.unwrap();
            assert_eq!(reader.get("k", None).await.unwrap().kvs()[0].value(), value.as_bytes());
        }
    };
    tokio::join!(change, load);
    listed.cluster.kill(&[0, 1, 2]);
    listed.cluster.restart(&[0, 1, 2]).await.unwrap();
    all_use(&listed, "commit-wait").await;
}

#[tokio::test]
async fn first_change_needs_all_members_and_a_fallback_names_its_cause() {
    let mut listed = start(&["--clock-error-bound=1s"]).await;
    listed.refuses("read-mode set lease", "expected read-index, leader-lease").await;
    listed.cluster.kill(&[2]);
    listed.put(0, "k").await;
    listed.refuses("read-mode set commit-wait --force", "m2 is unreachable").await;
    listed.refuses("read-mode set leader-lease --dry-run", "m2 is unreachable").await;
    listed.refuses("read-mode show", "m2").await;
    listed.cluster.restart(&[2]).await.unwrap();
    all_use(&listed, "read-index").await;

    listed.refuses("read-mode set commit-wait", "m0: its clock's error bound exceeds").await;
    // Neither the refusal nor a dry run activates the format.
    listed.succeeds("read-mode set leader-lease --dry-run").await;
    let dry_run = listed.tool("read-mode set leader-lease --dry-run").await;
    assert!(String::from_utf8_lossy(&dry_run.stderr).contains("format 10"), "{dry_run:?}");
    let shown = listed.succeeds("read-mode set commit-wait --force").await;
    assert!(shown.contains("error bound exceeds 50 ms"), "{shown}");
    listed.refuses("read-mode show", "falling back to the read index: m0, m1, m2").await;
    listed.cluster.kill(&[2]);
    listed.put(0, "after").await;
    assert_eq!(listed.keys(1, "after").await.1, ["after"]);
    listed.succeeds("read-mode set read-index").await;
}

fn count_files(dir: &Path) -> usize {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    entries.map(|path| if path.is_dir() { count_files(&path) } else { 1 }).sum()
}

#[tokio::test]
async fn closed_timestamps_alone_cause_no_upload() {
    let mut listed = Listed::prepare(1, 1);
    listed.set_backup_flags(&["--clock-error-bound=1ms"]);
    listed.cluster.restart(&[0]).await.unwrap();
    listed.succeeds("read-mode set commit-wait").await;
    let objects = || count_files(&listed.path("backup"));
    let index = async || listed.cluster.client(0).await.status().await.unwrap().raft_index();
    // An entry is written every 50 ms, so these span several of the backup's 250 ms ticks.
    let idle = until("40 entries without an upload", async || {
        let (before, last) = (objects(), index().await + 40);
        until("40 entries", async || expect(index().await >= last, "fewer")).await;
        let after = objects();
        expect(after == before, format!("{before} objects, then {after}")).map(|()| after)
    })
    .await;
    listed.put(0, "k").await;
    until("an upload", async || (objects() > idle).then_some(()).ok_or(String::new())).await;
}
