//! Tests that response headers carry the term of the applied state. Patroni uses it to detect stale
//! members.

use etcd_client::{Client, GetOptions, Txn, TxnOp};

use orrery_testkit::{
    machine::skip,
    members::Setup,
    wait::{expect, until},
};

/// Reads `primary` serializably. Returns its value, and the header terms of a range and a
/// transaction.
async fn read_locally(client: &mut Client) -> (String, [u64; 2]) {
    let local = || Some(GetOptions::new().with_serializable());
    let resp = client.get("primary", local()).await.unwrap();
    let txn = client.txn(Txn::new().and_then([TxnOp::get("primary", local())])).await.unwrap();
    let terms = [resp.header(), txn.header()].map(|header| header.unwrap().raft_term());
    (resp.kvs()[0].value_str().unwrap().to_owned(), terms)
}

#[tokio::test]
async fn stale_read_carries_applied_term() {
    let mut cluster = Setup::new(3).with_stable_leader().start().await;
    let slow = (cluster.leader().await + 1) % 3;
    cluster.stop(slow).await;
    cluster.set_environment(&[("FAILPOINTS", "apply-stalled=pause")]);
    cluster.restart(&[slow]).await.unwrap();
    if !cluster.startup_log(slow).await.contains("failpoint enabled") {
        return skip("the server under test has no failpoints");
    }
    let mut lagging = cluster.client(slow).await;
    let put = lagging.put("primary", "db1", None).await.unwrap();
    let old_term = put.header().unwrap().raft_term();

    let leader = cluster.leader().await;
    let other = 3 - leader - slow;
    let (mut first, mut second) = (cluster.client(leader).await, cluster.client(other).await);
    first.put("stall-apply", "", None).await.unwrap();
    first.put("primary", "db2", None).await.unwrap();
    let id = second.status().await.unwrap().header().unwrap().member_id();
    first.move_leader(id).await.unwrap();
    let new_term = second.put("x", "", None).await.unwrap().header().unwrap().raft_term();
    assert!(new_term > old_term);

    until(&format!("term {new_term}"), async || {
        let term = lagging.status().await.unwrap().raft_term();
        expect(term >= new_term, term)
    })
    .await;
    assert_eq!(read_locally(&mut lagging).await, ("db1".to_owned(), [old_term; 2]));
    let (value, terms) = read_locally(&mut second).await;
    assert!(value == "db2" && terms.iter().all(|term| *term >= new_term), "{value} in {terms:?}");
}
