//! `orrery members`: shrinking and growing a cluster whose members run with `--members-file`.

use std::fs;

use super::listed::Listed;
use orrery_testkit::load::{LIGHT, Load};

const NOT_WANTED: &str = "removed from the cluster: this member is not wanted";

/// Returns the format that member `i` requires of a binary.
fn stored_format(listed: &Listed, i: usize) -> u64 {
    let text = fs::read(listed.cluster.data_dir(i).join("member/orrery.json")).unwrap();
    serde_json::from_slice::<serde_json::Value>(&text).unwrap()["format"].as_u64().unwrap()
}

#[tokio::test]
async fn shrinks_to_one_follower_and_grows_again_under_writes() {
    let mut listed = Listed::prepare(3, 3);
    listed.cluster.restart(&[0, 1, 2]).await.unwrap();
    let leader = listed.cluster.leader().await;
    let (kept, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let load = Load::start(vec![listed.cluster.channel(kept).await], LIGHT);
    for _ in 0..2 {
        let output = listed.succeeds(&format!("members set m{kept}")).await;
        assert!(output.contains(&format!(
            "Removed: m{}, m{}",
            leader.min(other),
            leader.max(other)
        )));
        listed.cluster.kill(&[other]);
        listed.wait_voters(&[kept]).await;
        listed.put(kept, "other").await;
        listed.cluster.spawn(other);
        listed.wait_reason(leader, NOT_WANTED).await;
        listed.wait_reason(other, NOT_WANTED).await;
        assert!(listed.cluster.data_dir(leader).join("member/state").exists());

        listed.succeeds("members set m0,m1,m2").await;
        listed.wait_voters(&[0, 1, 2]).await;
    }
    load.finish().await.assert_kept(listed.cluster.channel(leader).await).await;
    let entries = fs::read_dir(listed.cluster.data_dir(leader)).unwrap().flatten();
    let copies =
        entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("removed-"));
    assert_eq!(copies.count(), 1);
}

#[tokio::test]
async fn changes_nothing_unless_needed_and_safe() {
    let mut listed = Listed::prepare(4, 3);
    listed.cluster.restart(&[0, 1, 2]).await.unwrap();
    listed.succeeds("members set --if-needed m0,m1,m2,m3").await;
    assert!(listed.succeeds("members set --dry-run m0").await.contains("Would remove: m1, m2"));
    listed.refuses("members set m0,m1,m22", "removes m2 and includes m22").await;
    listed.cluster.kill(&[2]);
    listed.put(0, "k").await;
    listed.refuses("members set m1,m2", "no quorum without m2").await;
    listed.refuses("members set m0,m1,m2", "m2 is unreachable").await;
    assert_eq!(stored_format(&listed, 0), 1);

    // A stopped member is removed although it cannot confirm the new format.
    assert!(listed.succeeds("members set m0,m1").await.contains("Removed: m2"));
    assert_eq!(stored_format(&listed, 0), 7);
    listed.cluster.spawn(3);
    listed.wait_reason(3, "waiting to join: this member is not wanted").await;
    listed.succeeds("members clear").await;
    listed.wait_voters(&[0, 1, 3]).await;
    // Only an explicit list readmits a removed member.
    listed.cluster.spawn(2);
    listed.wait_reason(2, NOT_WANTED).await;
    listed.cluster.stop(2).await;

    listed.cluster.kill(&[0, 1, 3]);
    let previous = format!("--previous={}", listed.path("members").display());
    listed.succeeds(&format!("members set {previous} m0,m1,m2")).await;
    listed.refuses(&format!("members set {previous} --timeout=1s m0,m1"), "refused").await;
}
