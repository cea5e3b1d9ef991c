//! Tests for applying successive plans to one cluster.

use serde_json::json;

use super::*;
use crate::up::{account::Level, ports::Ports};

fn plan(arguments: &str, current: Option<&Plan>) -> Plan {
    Plan::from_flags(arguments, current).unwrap()
}

fn cluster(arguments: &str) -> State {
    let plan = plan(arguments, None);
    let ports = Ports::choose(&plan, Some(0)).unwrap();
    State::new("test".to_owned(), plan, ports)
}

fn names(plan: &Plan) -> Vec<&str> {
    plan.members.iter().map(|m| m.name.as_str()).collect()
}

const THREE: [&str; 3] = ["eastus-0", "westeurope-0", "japaneast-0"];

#[test]
fn unspecified_flags_keep_current_values() {
    #[track_caller]
    fn check(first: &str, second: &str, expected: &[&str]) {
        let first = plan(first, None);
        assert_eq!(names(&plan(second, Some(&first))), expected);
    }
    check("", "--members-per-region 1", &THREE);
    check("", "--location japaneast", &["japaneast-0", "eastus-0", "westeurope-0"]);
    check("", "--regions eastus", &["eastus-0", "eastus-1", "eastus-2"]);
    check(
        "--regions eastus",
        "--regions eastus,eastus2,centralus",
        &["eastus-0", "eastus2-0", "centralus-0"],
    );
    check("--regions eastus --members-per-region 1", "--regions eastus", &["eastus-0"]);
    let first = plan("--dns-prefix demo", None);
    assert_eq!(plan("--regions eastus", Some(&first)).cluster, "demo");
}

#[test]
fn remaining_members_keep_ports_and_certificates() {
    let three = cluster("");
    let five = plan("--regions uksouth,westeurope,eastus,japaneast,centralus", Some(&three.plan));
    let merged = three.begin_change(&five, Some(0)).unwrap();
    assert_eq!(names(&merged.plan), [&THREE[..], &["uksouth-0", "centralus-0"]].concat());
    assert_eq!(merged.joining, ["uksouth-0", "centralus-0"]);
    assert_eq!(merged.ports.members[..3], three.ports.members);
    assert_eq!(merged.stable_regions(), three.plan.regions());
    assert_eq!(merged.endpoints("uksouth").len(), 3, "joining members have no endpoints");

    let joined = State { joining: Vec::new(), ..merged.clone() };
    let changed = joined.finish_change();
    assert_eq!((&changed.plan, &changed.change), (&five, &None));
    assert_eq!(changed.certificates, [3, 1, 0, 2, 4]);
    let port = |state: &State, name: &str| {
        let i = state.plan.position(name).unwrap();
        (state.ports.members[i], state.endpoints("japaneast").len())
    };
    assert_eq!(port(&changed, "eastus-0").0, three.ports.members[0]);
    assert_eq!(port(&changed, "eastus-0").1, 5);

    let back = plan("--regions eastus,westeurope,japaneast", Some(&changed.plan));
    let leaving = changed.begin_change(&back, None).unwrap();
    assert!(leaving.is_leaving("uksouth-0") && !leaving.is_leaving("eastus-0"));
    assert!(!leaving.is_leaving("somebody-elses"));
    assert_eq!(leaving.stable_regions(), ["westeurope", "eastus", "japaneast"]);
    let back = leaving.without("uksouth-0").without("centralus-0").finish_change();
    assert_eq!((back.plan, back.ports), (three.plan, three.ports));
}

#[test]
fn new_members_avoid_api_server_ports() {
    let three = cluster("");
    let five = plan("--regions eastus,westeurope,japaneast,uksouth,centralus", Some(&three.plan));
    let new = |state: &State| state.begin_change(&five, None).unwrap().ports.members[3].client;
    let port = new(&three);
    let master = json!({"name": "eastus-0", "region": "eastus", "zone": "1", "port": port});
    let plane = json!({"programs": {}, "masters": [master], "pools": []});
    let with_plane = State { kubernetes: serde_json::from_value(plane).unwrap(), ..three };
    assert!(new(&with_plane) > port);
}

#[test]
fn pending_change_can_be_replaced() {
    let three = cluster("");
    let four = plan("--regions eastus,westeurope,japaneast,uksouth", Some(&three.plan));
    let merged = three.begin_change(&four, Some(0)).unwrap();
    let other = plan("--regions eastus,westeurope,japaneast,centralus", Some(merged.target_plan()));
    let all = merged.begin_change(&other, Some(0)).unwrap();
    assert_eq!(all.joining, ["uksouth-0", "centralus-0"]);
    assert!(all.is_leaving("uksouth-0"));
    assert!(all.change.as_ref().unwrap().moves_locations);
    let removed = all.without("uksouth-0");
    assert_eq!(removed.joining, ["centralus-0"]);
    // The region policy is updated only when regions change, not when members do.
    let more = plan("--members-per-region 2", Some(&three.plan));
    assert!(!three.begin_change(&more, Some(0)).unwrap().change.unwrap().moves_locations);
}

#[test]
fn rejects_unsupported_changes() {
    let three = cluster("");
    #[track_caller]
    fn check(three: &State, target: &Plan, expected: &str) {
        let error = format!("{:#}", three.begin_change(target, None).unwrap_err());
        assert!(error.contains(expected) && !error.contains('\n'), "{error}");
    }
    let renamed = plan("--dns-prefix demo", Some(&three.plan));
    check(&three, &renamed, "cannot rename cluster orrery to demo");
    let etcd = Plan { server: Some("etcd".into()), ..three.plan.clone() };
    check(&three, &etcd, "cannot change --server");
    let text = r#"{"names":["eastus","westeurope"],"milliseconds":[[1,12],[12,1]]}"#;
    let matrix = crate::wan::matrix::Matrix::parse(text).unwrap();
    let other = Plan { matrix, ..three.plan.clone() };
    let expected = "the matrix has 12 ms between eastus and westeurope, but the cluster uses 84 ms";
    check(&three, &other, expected);
    let mut other = three.plan.clone();
    other.account.consistency_policy.default_consistency_level = Level::Session;
    check(&three, &other, "cannot change consistencyPolicy");
}

#[test]
fn change_must_preserve_quorum() {
    #[track_caller]
    fn check(first: &str, second: &str, down: &[&str], expected: Option<&str>) {
        let first = cluster(first);
        let next = first.begin_change(&plan(second, Some(&first.plan)), Some(0)).unwrap();
        let voters = names(&first.plan).into_iter();
        let voters = voters.map(|name| (name.to_owned(), !down.contains(&name)));
        let lost = quorum_loss(&next, &voters.collect::<Vec<_>>());
        assert_eq!(lost.is_some(), expected.is_some(), "{lost:?}");
        assert!(lost.unwrap_or_default().contains(expected.unwrap_or_default()));
    }
    let five = "--regions eastus,westeurope,japaneast,uksouth,centralus";
    let three = "--regions eastus,westeurope,japaneast";
    check(five, three, &[], None);
    check(five, three, &["uksouth-0", "centralus-0"], None);
    check(five, three, &["eastus-0"], None);
    let expected = "1 of the 3 remaining voters would be available, which is not a quorum: cannot \
         reach eastus-0, japaneast-0";
    check(five, three, &["eastus-0", "japaneast-0"], Some(expected));
    check(three, five, &["eastus-0"], None);
}
