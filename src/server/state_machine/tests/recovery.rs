//! Tests of forced recovery after quorum loss.

use super::{Compacted, Machine, Rejection, Reply, put, regions::founded, revision};
use base::{
    proto::{
        command::{AccountSet, ForceNewCluster, command::Operation},
        etcdserverpb::{Member, RangeRequest},
        region::Recovery,
    },
    region::Account,
    types::{ClusterId, MemberId},
};

/// Builds a forced recovery with member 2 as the survivor.
fn recover(cluster_id: u64, revision: i64) -> Operation {
    let member = Some(Member { id: 2, ..Member::default() });
    let recovery = Some(Recovery { cluster_id, revision });
    Operation::ForceNewCluster(ForceNewCluster { member, cluster_id, recovery, history_id: 7 })
}

#[test]
fn it_is_another_one_and_its_revisions_begin_where_nobody_has_been() {
    let mut machine = founded(&["eastus", "westus", "japan"]);
    machine.put("a", "1", 0);
    machine.put("a", "2", 0);
    let compacted = |from, to| Ok(Reply::Compact(Compacted { from, to: revision(to) }));
    let applied = machine.apply(recover(9, 1000));
    assert_eq!((applied.reply, applied.revision), (compacted(None, 1000), revision(1000)));
    assert!(applied.members_changed && applied.events.is_empty());
    let members = machine.view().members().unwrap();
    assert_eq!(
        (members.cluster, members.former, members.rows.len()),
        (Some(ClusterId(9)), vec![ClusterId(7)], 1)
    );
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
fn its_leader_is_where_the_account_wants_it() {
    #[track_caller]
    fn check(account: &Account, region: &str, rank: Option<usize>) {
        let mut machine = founded(&["eastus", region, "japan"]);
        let set = AccountSet { account: Some(account.to_wire()) };
        machine.apply(Operation::AccountSet(set)).reply.unwrap();
        machine.apply(recover(9, 1000)).reply.unwrap();
        let now = machine.view().account().unwrap().unwrap();
        assert_eq!(now.rank(region), rank, "{now:?}");
        assert!(now.version > account.version || rank.is_none());
    }
    let account = |order: &[&str]| {
        Account::new(order.iter().map(|name| (*name).to_owned()).collect()).unwrap()
    };
    check(&account(&["eastus", "westus", "japan"]), "westus", Some(0));
    check(&account(&["eastus", "japan"]), "westus", None);
    let offline = account(&["eastus", "westus"]).with_offline("westus").unwrap();
    check(&Account { version: 1, ..offline }, "westus", Some(0));
}

#[test]
fn a_recovery_that_says_nothing_is_refused() {
    let mut machine = Machine::new();
    machine.apply(Operation::Put(put("a", "1", 0)));
    let refused = Rejection::Malformed("recovery has no id or revision");
    machine.refused(recover(0, 1000), refused.clone());
    machine.refused(recover(9, 0), refused);
}
