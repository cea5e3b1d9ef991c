//! Tests `--force-new-cluster` on one member of a 3-member cluster.

use std::fs;

use orrery_testkit::{
    directory::copy,
    machine,
    members::{Cluster, client},
};

const FORCE: &str = "--force-new-cluster";

/// Returns the cluster ID, the member's ID, all member IDs and the key count.
async fn summary(endpoint: &str) -> (u64, u64, Vec<u64>, i64) {
    let mut client = client(endpoint).await;
    let list = client.member_list().await.unwrap();
    let header = list.header().unwrap();
    let ids = list.members().iter().map(etcd_client::Member::id).collect();
    let options = etcd_client::GetOptions::new().with_prefix().with_count_only();
    let count = client.get("key", Some(options)).await.unwrap().count();
    (header.cluster_id(), header.member_id(), ids, count)
}

#[tokio::test]
async fn keeps_data_and_ids_across_repeated_use() {
    let _lock = machine::exclusive();
    let mut cluster = Cluster::start(3).await;
    let survivor = (cluster.leader().await + 1) % 3;
    let mut follower = cluster.client(survivor).await;
    for number in 0..100 {
        follower.put(format!("key{number}"), "value", None).await.unwrap();
    }
    let (cluster_id, member_id, ids, count) = summary(&cluster.endpoint(survivor)).await;
    assert_eq!((ids.len(), count), (3, 100));
    cluster.kill(&[0, 1, 2]);
    let original = cluster.data_dir(survivor).to_owned();
    let backup = original.with_extension("aside");
    copy(&original, &backup).unwrap();

    let alone = |count| (cluster_id, member_id, vec![member_id], count);
    // The IDs must be stable when starting from a copy, again with the flag, and without it.
    fs::remove_dir_all(&original).unwrap();
    copy(&backup, &original).unwrap();
    for (flags, before) in [(vec![FORCE], 100), (vec![FORCE], 101), (vec![], 102)] {
        cluster.set_flags(&flags);
        cluster.restart(&[survivor]).await.unwrap();
        assert_eq!(summary(&cluster.endpoint(survivor)).await, alone(before));
        let mut client = cluster.client(survivor).await;
        client.put(format!("key{before}"), "value", None).await.unwrap();
        // Alternate between SIGKILL and SIGTERM, which must make no difference.
        match before % 2 {
            0 => cluster.kill(&[survivor]),
            _ => cluster.stop(survivor).await,
        }
    }
    assert!(cluster.log(survivor).contains("forcing restart member"));

    // The other members were removed, and exit when they learn of it.
    cluster.restart(&[survivor]).await.unwrap();
    let other = (survivor + 1) % 3;
    cluster.spawn(other);
    assert!(cluster.wait_exit(other).await.success());
    let text = "the member has been permanently removed from the cluster";
    assert!(cluster.log(other).contains(text));
    // The cluster can grow again.
    cluster.mark_removed(other);
    cluster.mark_removed((survivor + 2) % 3);
    let new = cluster.prepare_member();
    let mut client = cluster.client(survivor).await;
    client.member_add([cluster.peer_url(new)], None).await.unwrap();
    cluster.restart(&[new]).await.unwrap();
    assert_eq!(summary(&cluster.endpoint(new)).await.3, 103);
}
