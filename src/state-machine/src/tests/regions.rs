//! Tests of member labels and the region policy.

use super::Machine;
use crate::Rejection;
use orrery_proto::{
    command::{AccountSet, Bootstrap, MemberPublish, command::Operation},
    etcdserverpb::{Member, MemberRemoveRequest},
};
use orrery_region_policy::RegionPolicy;
use orrery_tables::membership::{Labels, Role};
use orrery_types::MemberId;

fn labels(region: &str, zone: &str) -> Labels {
    Labels { region: region.to_owned(), zone: zone.to_owned(), ..Labels::default() }
}

fn bootstrap(ids: std::ops::RangeInclusive<u64>) -> Operation {
    let members = ids.map(|id| Member { id, ..Member::default() }).collect();
    Operation::Bootstrap(Bootstrap { cluster_id: 7, members })
}

fn publish(id: u64, labels: Option<Labels>) -> Operation {
    let name = format!("m{id}");
    let publish = MemberPublish { id, name, incarnation: id, labels, ..Default::default() };
    Operation::MemberPublish(publish)
}

#[test]
fn labels_persist_until_republish_or_removal() {
    #[track_caller]
    fn check(machine: &mut Machine, published: Option<Labels>, changed: bool, expected: &Labels) {
        let applied = machine.apply(publish(1, published));
        assert_eq!((applied.members_changed, applied.reply.is_ok()), (changed, true));
        let members = machine.view().members().unwrap();
        assert_eq!(members.labels(MemberId(1)), expected);
        assert_eq!(members.labels(MemberId(2)), &Labels::default());
    }
    let mut machine = Machine::new();
    machine.apply(bootstrap(1..=2));
    let (none, east, west) = (Labels::default(), labels("eastus", "1"), labels("westus", ""));
    check(&mut machine, None, true, &none);
    check(&mut machine, Some(east.clone()), true, &east);
    check(&mut machine, Some(east.clone()), false, &east);
    check(&mut machine, Some(west.clone()), true, &west);
    check(&mut machine, Some(none.clone()), true, &none);
    check(&mut machine, Some(east.clone()), true, &east);
    check(&mut machine, None, true, &none);

    machine.apply(publish(1, Some(east)));
    machine.apply(Operation::MemberRemove(MemberRemoveRequest { id: 1 }));
    assert!(machine.view().members().unwrap().labels.is_empty());
}

/// Bootstraps a cluster with one member in each of `regions`.
pub(super) fn bootstrapped(regions: &[&str]) -> Machine {
    let mut machine = Machine::new();
    machine.apply(bootstrap(1..=regions.len() as u64));
    for (id, region) in (1..).zip(regions) {
        machine.apply(publish(id, Some(labels(region, ""))));
    }
    machine
}

fn set(policy: &RegionPolicy) -> Operation {
    Operation::AccountSet(AccountSet { account: Some(policy.to_wire()) })
}

fn policy(order: &[&str]) -> RegionPolicy {
    RegionPolicy::new(order.iter().map(|name| (*name).to_owned()).collect()).unwrap()
}

#[track_caller]
fn accepts(machine: &mut Machine, policy: &RegionPolicy) {
    let applied = machine.apply(set(policy));
    assert!(applied.reply.is_ok() && applied.members_changed, "{applied:?}");
    assert_eq!(machine.view().region_policy().unwrap().as_ref(), Some(policy));
}

#[track_caller]
fn rejects(
    machine: &mut Machine,
    policy: &RegionPolicy,
    rejection: orrery_region_policy::Rejection,
) {
    let before = machine.view().region_policy().unwrap();
    machine.expect_err(set(policy), Rejection::Region(rejection));
    assert_eq!(machine.view().region_policy().unwrap(), before);
}

#[test]
fn rejects_stale_policy_version() {
    let mut machine = bootstrapped(&["eastus", "westus", "japaneast"]);
    let first = policy(&["eastus", "westus", "japaneast"]);
    accepts(&mut machine, &first);
    rejects(&mut machine, &first, orrery_region_policy::Rejection::Conflict);
    let (one, other) = (first.with_offline("eastus"), first.with_write_region("japaneast"));
    accepts(&mut machine, &one.unwrap());
    rejects(&mut machine, &other.unwrap(), orrery_region_policy::Rejection::Conflict);
}

#[test]
fn validates_placement_only_when_regions_change() {
    let mut machine = bootstrapped(&["eastus", "westus", "japaneast"]);
    let known = "eastus, japaneast, westus".to_owned();
    let mars = orrery_region_policy::Rejection::UnknownRegion { name: "mars".into(), known };
    rejects(&mut machine, &policy(&["eastus", "mars"]), mars);
    let first = policy(&["eastus", "westus", "japaneast"]);
    accepts(&mut machine, &first);
    // A region already in the policy may stay after losing its last member.
    machine.apply(Operation::MemberRemove(MemberRemoveRequest { id: 1 }));
    let moved = first.with_write_region("westus").unwrap();
    accepts(&mut machine, &moved);
    let back = moved.with_write_region("eastus").unwrap();
    rejects(&mut machine, &back, orrery_region_policy::Rejection::NoVoter("eastus".into()));
    let fewer = moved.with_locations(vec!["westus".into(), "japaneast".into()]).unwrap();
    let two = orrery_region_policy::Rejection::TwoRegions {
        first: "japaneast".into(),
        second: "westus".into(),
    };
    rejects(&mut machine, &fewer, two);
}

#[test]
fn witness_counts_as_third_region_but_not_write_region() {
    let mut machine = bootstrapped(&["eastus", "westus", "japaneast"]);
    let witness = Labels { role: Role::Witness.into(), ..labels("japaneast", "") };
    machine.apply(publish(3, Some(witness)));
    let all = ["japaneast", "eastus", "westus"];
    rejects(
        &mut machine,
        &policy(&all),
        orrery_region_policy::Rejection::NoVoter("japaneast".into()),
    );
    accepts(&mut machine, &policy(&["eastus", "westus"]));
}

#[test]
fn rejects_invalid_policy() {
    let mut machine = bootstrapped(&["eastus", "westus", "japaneast"]);
    let none = Operation::AccountSet(AccountSet { account: None });
    machine.expect_err(none, Rejection::Malformed("region policy is missing"));
    let mut duplicate = policy(&["eastus", "westus"]).to_wire();
    duplicate.locations[1].failover_priority = 0;
    let duplicate = Operation::AccountSet(AccountSet { account: Some(duplicate) });
    assert!(matches!(machine.apply(duplicate).reply, Err(Rejection::Region(_))));
    let mut offline = policy(&["eastus"]).to_wire();
    offline.locations[0].offline = true;
    let offline = Operation::AccountSet(AccountSet { account: Some(offline) });
    assert!(matches!(machine.apply(offline).reply, Err(Rejection::Region(_))));
    assert_eq!(machine.view().region_policy().unwrap(), None);
}
