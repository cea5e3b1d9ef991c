//! `orrery capacity` against real members.

use std::fs;

use etcd_client::GetOptions;
use rand::Rng;

use super::listed::Listed;
use orrery_testkit::wait::until;

/// Waits until `count` members show `expected`.
async fn shows(listed: &Listed, count: usize, expected: &str) {
    until(expected, async || {
        let output = listed.tool("capacity show").await;
        let found = String::from_utf8_lossy(&output.stdout).matches(expected).count();
        (found == count).then_some(()).ok_or(format!("{output:?}"))
    })
    .await;
}

/// Writes `mib` MiB that cannot be compressed.
async fn fill(listed: &Listed, mib: usize) -> Result<(), etcd_client::Error> {
    let (mut client, mut value) = (listed.cluster.client(0).await, vec![0; 1 << 20]);
    for i in 0..mib {
        rand::rng().fill_bytes(&mut value);
        client.put(format!("large/{i}"), value.clone(), None).await?;
    }
    Ok(())
}

#[tokio::test]
async fn quota_overrides_the_flags_after_checks_of_all_members() {
    let mut listed = Listed::prepare(3, 3);
    listed.set_flags(&["--quota-backend-bytes=2MiB"]);
    listed.cluster.restart(&[0, 1, 2]).await.unwrap();
    shows(&listed, 3, "2.00 MiB (flags)").await;
    listed.refuses("capacity set --quota 8", "at least 1MiB").await;
    listed.refuses("capacity set --retention 5", "expected a duration").await;
    listed.refuses("capacity set --quota 99999TiB", "m2 has disk space for").await;
    listed.succeeds("capacity set --quota 32MiB --dry-run").await;
    listed.succeeds("capacity reset").await;
    listed.cluster.kill(&[2]);
    listed.put(0, "k").await;
    listed.refuses("capacity set --quota 32MiB --force", "m2 is unreachable").await;
    listed.cluster.restart(&[2]).await.unwrap();
    shows(&listed, 3, "2.00 MiB (flags)").await;

    listed.succeeds("capacity set --quota 32MiB").await;
    shows(&listed, 3, "32.00 MiB (cluster)").await;
    fill(&listed, 6).await.unwrap();
    listed.refuses("capacity reset", "a quota of 2.00 MiB would stop writes").await;
    listed.cluster.kill(&[2]);
    listed.put(0, "k").await;
    listed.refuses("capacity show", "m2").await;
    listed.refuses("capacity set --quota 16MiB", "m2 does not respond").await;
    listed.succeeds("capacity set --quota 16MiB --force").await;

    listed.cluster.kill(&[0, 1]);
    listed.cluster.restart(&[0, 1, 2]).await.unwrap();
    shows(&listed, 3, "16.00 MiB (cluster)").await;
    listed.put(0, "k").await;
    assert!(fill(&listed, 24).await.unwrap_err().to_string().contains("database space exceeded"));
}

#[tokio::test]
async fn retention_applies_without_a_restart_and_is_audited() {
    let mut listed = Listed::prepare(1, 1);
    let key = format!("--encryption-key-file={}", listed.path("secret").display());
    listed.set_flags(&[&key, &format!("--audit-log-dir={}", listed.path("audit").display())]);
    listed.cluster.restart(&[0]).await.unwrap();
    listed.succeeds("audit enable").await;
    listed.put(0, "k").await;
    listed.succeeds("capacity set --retention 1s --quota 64MiB").await;
    until("a compaction", async || {
        let first = Some(GetOptions::new().with_revision(1));
        let result = format!("{:?}", listed.cluster.client(0).await.get("k", first).await);
        result.contains("has been compacted").then_some(()).ok_or(result)
    })
    .await;
    // The file with the progress of compaction must not keep a key rotation from finishing.
    listed.succeeds("encryption rotate").await;
    listed.succeeds("capacity set --retention 1.5d").await;
    shows(&listed, 1, "36h (cluster)").await;
    listed.succeeds("capacity set --retention-revisions 500").await;
    shows(&listed, 1, "500 revisions (cluster)").await;
    listed.succeeds("capacity reset --retention").await;
    shows(&listed, 1, "unlimited (flags)").await;
    shows(&listed, 1, "64.00 MiB (cluster)").await;
    until("the audit lines", async || {
        let files = fs::read_dir(listed.path("audit")).unwrap().flatten();
        let log: String = files.filter_map(|file| fs::read_to_string(file.path()).ok()).collect();
        let expected = ["capacity_set", "quota 67108864, retention 1s", "reset retention"];
        expected.iter().all(|text| log.contains(text)).then_some(()).ok_or(log)
    })
    .await;
}
