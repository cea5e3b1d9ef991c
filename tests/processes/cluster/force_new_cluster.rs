//! Tests `--force-new-cluster` on one member of a 3-member cluster.

use std::fs;

use testkit::{
    directory::copy,
    machine,
    members::{Cluster, client},
};

const FORCE: &str = "--force-new-cluster";

/// Returns the cluster ID, the member's ID, all member IDs and the key count.
async fn seen(endpoint: &str) -> (u64, u64, Vec<u64>, i64) {
    let mut client = client(endpoint).await;
    let list = client.member_list().await.unwrap();
    let header = list.header().unwrap();
    let ids = list.members().iter().map(etcd_client::Member::id).collect();
    let options = etcd_client::GetOptions::new().with_prefix().with_count_only();
    let count = client.get("key", Some(options)).await.unwrap().count();
    (header.cluster_id(), header.member_id(), ids, count)
}

#[tokio::test]
async fn a_member_goes_on_alone_with_its_data_and_its_id_as_often_as_it_is_told_to() {
    let _turn = machine::exclusive();
    let mut cluster = Cluster::start(3).await;
    let at = (cluster.leader().await + 1) % 3;
    let mut follower = cluster.client(at).await;
    for number in 0..100 {
        follower.put(format!("key{number}"), "value", None).await.unwrap();
    }
    let (cluster_id, member_id, ids, count) = seen(&cluster.endpoint(at)).await;
    assert_eq!((ids.len(), count), (3, 100));
    cluster.kill(&[0, 1, 2]);
    let original = cluster.data_dir(at).to_owned();
    let aside = original.with_extension("aside");
    copy(&original, &aside).unwrap();

    let alone = |count| (cluster_id, member_id, vec![member_id], count);
    // The IDs must be stable when starting from a copy, again with the flag, and without it.
    fs::remove_dir_all(&original).unwrap();
    copy(&aside, &original).unwrap();
    for (flags, before) in [(vec![FORCE], 100), (vec![FORCE], 101), (vec![], 102)] {
        cluster.set_flags(&flags);
        cluster.restart(&[at]).await.unwrap();
        assert_eq!(seen(&cluster.endpoint(at)).await, alone(before));
        let mut client = cluster.client(at).await;
        client.put(format!("key{before}"), "value", None).await.unwrap();
        // Alternate between SIGKILL and SIGTERM, which must make no difference.
        match before % 2 {
            0 => cluster.kill(&[at]),
            _ => cluster.stop(at).await,
        }
    }
    assert!(cluster.log(at).contains("forcing restart member"));

    // The other members were removed, and exit when they learn of it.
    cluster.restart(&[at]).await.unwrap();
    let other = (at + 1) % 3;
    cluster.spawn(other);
    assert!(cluster.ended(other).await.success());
    let text = "the member has been permanently removed from the cluster";
    assert!(cluster.log(other).contains(text));
    // The cluster can grow again.
    cluster.forget(other);
    cluster.forget((at + 2) % 3);
    let new = cluster.prepare_member();
    let mut client = cluster.client(at).await;
    client.member_add([cluster.peer_url(new)], None).await.unwrap();
    cluster.restart(&[new]).await.unwrap();
    assert_eq!(seen(&cluster.endpoint(new)).await.3, 103);
}
