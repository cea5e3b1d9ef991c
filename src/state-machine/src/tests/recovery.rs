//! Tests of forced recovery after quorum loss.

use super::{Compaction, Machine, Rejection, Reply, put, regions::bootstrapped, revision};
use orrery_proto::{
    command::{AccountSet, ForceNewCluster, command::Operation},
    etcdserverpb::{Member, RangeRequest},
    region::Recovery,
};
use orrery_region_policy::RegionPolicy;
use orrery_types::{ClusterId, MemberId};

/// Builds a forced recovery with member 2 as the survivor.
fn recover(cluster_id: u64, revision: i64) -> Operation {
    let member = Some(Member { id: 2, ..Member::default() });
    let recovery = Some(Recovery { cluster_id, revision });
    Operation::ForceNewCluster(ForceNewCluster { member, cluster_id, recovery, history_id: 7 })
}

#[test]
fn recovery_changes_cluster_id_and_bumps_revision() {
    let mut machine = bootstrapped(&["eastus", "westus", "japan"]);
    machine.put("a", "1", 0);
    machine.put("a", "2", 0);
    let compacted = |from, to| Ok(Reply::Compact(Compaction { from, to: revision(to) }));
    let applied = machine.apply(recover(9, 1000));
    assert_eq!((applied.reply, applied.revision), (compacted(None, 1000), revision(1000)));
    assert!(applied.members_changed && applied.events.is_empty());
    let members = machine.view().members().unwrap();
    assert_eq!(members.cluster, Some(ClusterId(9)));
    assert_eq!(members.former_ids, [ClusterId(7)]);
    assert_eq!(members.rows.len(), 1);
    assert!(members.removed.iter().all(|row| row.member.id != 2));
    // The data survives, but its history is compacted.
    assert_eq!(machine.get("a").unwrap().mod_revision, 3);
    let earlier = RangeRequest { key: "a".into(), revision: 999, ..RangeRequest::default() };
    assert!(machine.view().keys().range(&earlier).is_err());

    // Retrying an interrupted recovery is a no-op.
    let applied = machine.apply(recover(9, 1000));
    assert_eq!((applied.reply, applied.revision), (Ok(Reply::Done), revision(1000)));
    assert_eq!(machine.put("a", "3", 0).revision, revision(1001));
    // A second recovery never lowers the revision.
    let applied = machine.apply(recover(11, 1000));
    assert_eq!(applied.reply, compacted(Some(revision(1000)), 1001));
    let members = machine.view().members().unwrap();
    assert_eq!((members.epoch(), members.cluster), (2, Some(ClusterId(11))));
    assert_eq!(members.labels(MemberId(2)).region, "westus");
}

#[test]
fn survivor_region_becomes_write_region() {
    #[track_caller]
    fn check(policy: &RegionPolicy, region: &str, rank: Option<usize>) {
        let mut machine = bootstrapped(&["eastus", region, "japan"]);
        let set = AccountSet { account: Some(policy.to_wire()) };
        machine.apply(Operation::AccountSet(set)).reply.unwrap();
        machine.apply(recover(9, 1000)).reply.unwrap();
        let updated = machine.view().region_policy().unwrap().unwrap();
        assert_eq!(updated.rank(region), rank, "{updated:?}");
        assert!(updated.version > policy.version || rank.is_none());
    }
    let policy = |order: &[&str]| {
        RegionPolicy::new(order.iter().map(|name| (*name).to_owned()).collect()).unwrap()
    };
    check(&policy(&["eastus", "westus", "japan"]), "westus", Some(0));
    check(&policy(&["eastus", "japan"]), "westus", None);
    let offline = policy(&["eastus", "westus"]).with_offline("westus").unwrap();
    check(&RegionPolicy { version: 1, ..offline }, "westus", Some(0));
}

#[test]
fn rejects_recovery_without_id_or_revision() {
    let mut machine = Machine::new();
    machine.apply(Operation::Put(put("a", "1", 0)));
    let malformed = Rejection::Malformed("recovery has no id or revision");
    machine.expect_err(recover(0, 1000), malformed.clone());
    machine.expect_err(recover(9, 0), malformed);
}
