//! Large deletions are written in the background, but stay atomic, durable and fully watched.

use etcd_client::{
    Client, DeleteOptions, EventType, GetOptions, PutOptions, Txn, TxnOp, WatchOptions,
};

use orrery_testkit::members::Cluster;

const KEYS: i64 = 5_000;
const KEYS_PER_TXN: i64 = 100;

fn key(number: i64) -> String {
    format!("k/{number:05}")
}

/// Puts all keys with a new lease, and returns the lease.
async fn fill(client: &mut Client) -> i64 {
    let lease = client.lease_grant(600, None).await.unwrap().id();
    let put = |number| TxnOp::put(key(number), "old", Some(PutOptions::new().with_lease(lease)));
    for first in (0..KEYS).step_by(KEYS_PER_TXN as usize) {
        let puts: Vec<_> = (first..first + KEYS_PER_TXN).map(put).collect();
        client.txn(Txn::new().and_then(puts)).await.unwrap();
    }
    lease
}

async fn count(client: &mut Client, revision: i64) -> i64 {
    let options = GetOptions::new().with_prefix().with_count_only().with_revision(revision);
    client.get("k/", Some(options)).await.unwrap().count()
}

#[tokio::test]
async fn revocation_delivers_every_event_before_later_writes() {
    let cluster = Cluster::start(3).await;
    let mut client = cluster.client(0).await;
    let lease = fill(&mut client).await;
    assert_eq!(count(&mut client, 0).await, KEYS);
    let options = WatchOptions::new().with_prefix().with_prev_key();
    let mut watch = client.watch("k/", Some(options)).await.unwrap();
    assert!(watch.message().await.unwrap().unwrap().created());

    let revision = client.lease_revoke(lease).await.unwrap().header().unwrap().revision();
    client.put(key(7), "new", None).await.unwrap();
    for (at, expected) in [(revision - 1, KEYS), (revision, 0), (revision + 1, 1)] {
        assert_eq!(count(&mut client, at).await, expected, "revision {at}");
    }
    let mut events = Vec::new();
    while events.len() as i64 <= KEYS {
        events.extend_from_slice(watch.message().await.unwrap().unwrap().events());
    }
    assert_eq!(events.pop().unwrap().kv().unwrap().version(), 1);
    for (number, event) in (0..).zip(events) {
        let (kv, prev) = (event.kv().unwrap(), event.prev_kv().unwrap());
        assert_eq!((event.event_type(), kv.mod_revision()), (EventType::Delete, revision));
        assert_eq!((kv.key(), prev.value()), (key(number).as_bytes(), &b"old"[..]));
    }
}

#[tokio::test]
async fn deletion_and_later_writes_survive_a_crash() {
    let mut cluster = Cluster::start(3).await;
    let mut client = cluster.client(0).await;
    let lease = fill(&mut client).await;
    let deleted = client.delete("k/", Some(DeleteOptions::new().with_prefix())).await.unwrap();
    assert_eq!(deleted.deleted(), KEYS);
    // The deletion detached the key, so the revocation must not delete its new version.
    client.put(key(7), "new", None).await.unwrap();
    client.lease_revoke(lease).await.unwrap();
    assert_eq!(count(&mut client, 0).await, 1);

    cluster.kill(&[0, 1, 2]);
    cluster.restart(&[0, 1, 2]).await.unwrap();
    let before = deleted.header().unwrap().revision() - 1;
    for member in cluster.indices() {
        let mut client = cluster.client(member).await;
        assert_eq!((count(&mut client, 0).await, count(&mut client, before).await), (1, KEYS));
    }
}
