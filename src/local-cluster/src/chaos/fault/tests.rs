//! Tests of fault resolution.

use super::*;
use crate::{
    up::{
        account::Account,
        plan::{MemberSpec, Role},
    },
    wan::matrix::Matrix,
};

/// Returns a cluster with two members in separate zones of eastus, and one in each of two other
/// regions. The tests put the leader in westeurope.
fn plan() -> Plan {
    let regions = ["eastus", "westeurope", "japaneast"].map(str::to_owned);
    let member = |name: &str, region: &str, zone: &str| MemberSpec {
        name: name.to_owned(),
        region: region.to_owned(),
        zone: zone.to_owned(),
        role: Role::Voter,
    };
    Plan {
        cluster: "orrery".to_owned(),
        account: Account::from_regions(&regions),
        members: vec![
            member("eastus-0", "eastus", "1"),
            member("eastus-1", "eastus", "2"),
            member("westeurope-0", "westeurope", "1"),
            member("japaneast-0", "japaneast", "1"),
        ],
        api_servers: None,
        matrix: Matrix::built_in().subset(&regions),
        server: None,
    }
}

fn resolve(target: Target) -> Result<FaultPlan, String> {
    FaultPlan::resolve(&target, &plan(), "westeurope-0").map_err(|error| error.to_string())
}

#[track_caller]
fn check(target: Target, name: &str, killed: &[&str], down: &[&str], lost_regions: &[&str]) {
    let resolved = resolve(target).unwrap();
    assert_eq!(resolved.target, name);
    assert_eq!(resolved.killed, killed);
    assert_eq!(resolved.down, down);
    assert_eq!(resolved.lost_regions, lost_regions);
}

#[test]
fn resolves_leader_placeholder() {
    let leader = || LEADER.to_owned();
    let west = &["westeurope-0"][..];
    check(Target::Kill(leader()), "westeurope-0", west, west, &["westeurope"]);
    check(Target::Isolate(leader()), "westeurope", &[], west, &["westeurope"]);
    check(Target::LoseZone(leader()), "westeurope/1", west, west, &["westeurope"]);
}

#[test]
fn region_is_lost_only_with_all_members() {
    let east = &["eastus-0", "eastus-1"][..];
    check(Target::LoseRegion("eastus".to_owned()), "eastus", east, east, &["eastus"]);
    check(Target::LoseZone("eastus/2".to_owned()), "eastus/2", &east[1..], &east[1..], &[]);
    check(Target::IsolateMember("eastus-0".to_owned()), "eastus-0", &[], &east[..1], &[]);
}

#[test]
fn slow_and_cut_keep_members_available() {
    let slow = Target::Slow("eastus".to_owned(), Duration::from_millis(200));
    check(slow, "eastus", &[], &[], &[]);
    let cut = Target::Cut("eastus".to_owned(), "japaneast".to_owned());
    let resolved = resolve(cut).unwrap();
    let (from, to) =
        (Selector::Region("eastus".to_owned()), Selector::Region("japaneast".to_owned()));
    let fault = Fault { from, to, ways: Direction::One, effect: Effect::Cut };
    assert_eq!(resolved.network, [fault]);
}

#[test]
fn hung_disk_takes_a_member_down_but_slow_disk_does_not() {
    let disk = |delay| Target::Disk(LEADER.to_owned(), delay);
    check(disk(SyncDelay::Hung), "westeurope-0", &[], &["westeurope-0"], &["westeurope"]);
    check(disk(SyncDelay::Slow(Duration::from_secs(1))), "westeurope-0", &[], &[], &[]);
}

#[test]
fn link_and_packet_faults_select_members() {
    let member = |name: &str| Selector::Member(name.to_owned());
    let fault = |to, ways, effect| [Fault { from: member("westeurope-0"), to, ways, effect }];
    for ways in [Direction::One, Direction::Both] {
        let cut = resolve(Target::CutLink(LEADER.to_owned(), "eastus-1".to_owned(), ways));
        assert_eq!(cut.unwrap().network, fault(member("eastus-1"), ways, Effect::Cut));
    }
    let loss = resolve(Target::LosePackets(LEADER.to_owned(), 7)).unwrap().network;
    assert_eq!(loss, fault(Selector::Elsewhere, Direction::Both, Effect::Loss { percent: 7 }));
}

#[test]
fn unknown_names_list_valid_ones() {
    let name = || "atlantis".to_owned();
    for (target, expected) in [
        (
            Target::Kill(name()),
            "no member \"atlantis\": expected one of eastus-0, eastus-1, westeurope-0, japaneast-0",
        ),
        (
            Target::Isolate(name()),
            "no region \"atlantis\": expected one of eastus, westeurope, japaneast",
        ),
        (
            Target::LoseZone(name()),
            "no zone \"atlantis\": expected REGION/ZONE, one of eastus/1, eastus/2, westeurope/1, \
             japaneast/1",
        ),
        (Target::Cut("eastus".to_owned(), "eastus".to_owned()), "cannot cut eastus from itself"),
    ] {
        assert_eq!(resolve(target), Err(expected.to_owned()));
    }
}
