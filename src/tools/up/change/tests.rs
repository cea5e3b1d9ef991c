//! Tests for applying successive plans to one cluster.

use clap::Parser;
use serde_json::json;

use super::*;
use crate::up::{Arguments, log::Log, ports::Ports};

fn plan(arguments: &str, standing: Option<&Plan>) -> Plan {
    let arguments = std::iter::once("up").chain(arguments.split_whitespace());
    let arguments = Arguments::try_parse_from(arguments).unwrap();
    Plan::make(&arguments, standing, &Log::silent()).unwrap().0
}

fn cluster(arguments: &str) -> State {
    let plan = plan(arguments, None);
    let ports = Ports::choose(&plan, Some(0)).unwrap();
    State::new("test".to_owned(), plan, ports)
}

fn names(plan: &Plan) -> Vec<&str> {
    plan.members.iter().map(|seat| seat.name.as_str()).collect()
}

const THREE: [&str; 3] = ["eastus-0", "westeurope-0", "japaneast-0"];

#[test]
fn what_flags_leave_open_stays_as_it_is() {
    #[track_caller]
    fn check(first: &str, then: &str, expected: &[&str]) {
        let first = plan(first, None);
        assert_eq!(names(&plan(then, Some(&first))), expected);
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
fn who_stays_keeps_ports_and_certificate_through_a_change_and_back() {
    let three = cluster("");
    let five = plan("--regions uksouth,westeurope,eastus,japaneast,centralus", Some(&three.plan));
    let both = three.towards(&five, Some(0)).unwrap();
    assert_eq!(names(&both.plan), [&THREE[..], &["uksouth-0", "centralus-0"]].concat());
    assert_eq!(both.joining, ["uksouth-0", "centralus-0"]);
    assert_eq!(both.ports.members[..3], three.ports.members);
    assert_eq!(both.steady_regions(), three.plan.regions());
    assert_eq!(both.endpoints("uksouth").len(), 3, "joining members have no endpoints");

    let joined = State { joining: Vec::new(), ..both.clone() };
    let changed = joined.changed();
    assert_eq!((&changed.plan, &changed.change), (&five, &None));
    assert_eq!(changed.certificates, [3, 1, 0, 2, 4]);
    let port = |state: &State, name: &str| {
        let at = state.plan.members.iter().position(|seat| seat.name == name).unwrap();
        (state.ports.members[at], state.endpoints("japaneast").len())
    };
    assert_eq!(port(&changed, "eastus-0").0, three.ports.members[0]);
    assert_eq!(port(&changed, "eastus-0").1, 5);

    let back = plan("--regions eastus,westeurope,japaneast", Some(&changed.plan));
    let leaving = changed.towards(&back, None).unwrap();
    assert!(leaving.is_leaving("uksouth-0") && !leaving.is_leaving("eastus-0"));
    assert!(!leaving.is_leaving("somebody-elses"));
    assert_eq!(leaving.steady_regions(), ["westeurope", "eastus", "japaneast"]);
    let back = leaving.without("uksouth-0").without("centralus-0").changed();
    assert_eq!((back.plan, back.ports), (three.plan, three.ports));
}

#[test]
fn members_that_come_leave_an_api_server_its_port() {
    let three = cluster("");
    let five = plan("--regions eastus,westeurope,japaneast,uksouth,centralus", Some(&three.plan));
    let new = |state: &State| state.towards(&five, None).unwrap().ports.members[3].client;
    let port = new(&three);
    let master = json!({"name": "eastus-0", "region": "eastus", "zone": "1", "port": port});
    let plane = json!({"programs": {}, "masters": [master], "pools": []});
    let with_plane = State { kubernetes: serde_json::from_value(plane).unwrap(), ..three };
    assert!(new(&with_plane) > port);
}

#[test]
fn a_change_may_be_changed_before_it_is_finished() {
    let three = cluster("");
    let four = plan("--regions eastus,westeurope,japaneast,uksouth", Some(&three.plan));
    let both = three.towards(&four, Some(0)).unwrap();
    let other = plan("--regions eastus,westeurope,japaneast,centralus", Some(both.goal()));
    let all = both.towards(&other, Some(0)).unwrap();
    assert_eq!(all.joining, ["uksouth-0", "centralus-0"]);
    assert!(all.is_leaving("uksouth-0"));
    assert!(all.change.as_ref().unwrap().moves_locations);
    let never = all.without("uksouth-0");
    assert_eq!(never.joining, ["centralus-0"]);
    // The region policy is updated only when regions change, not when members do.
    let more = plan("--members-per-region 2", Some(&three.plan));
    assert!(!three.towards(&more, Some(0)).unwrap().change.unwrap().moves_locations);
}

#[test]
fn what_cannot_be_changed_is_refused_in_one_line() {
    let three = cluster("");
    #[track_caller]
    fn check(three: &State, wanted: &Plan, words: &str) {
        let error = format!("{:#}", three.towards(wanted, None).unwrap_err());
        assert!(error.contains(words) && !error.contains('\n'), "{error}");
    }
    let renamed = plan("--dns-prefix demo", Some(&three.plan));
    check(&three, &renamed, "cannot rename cluster orrery to demo");
    let theirs = Plan { server: Some("etcd".into()), ..three.plan.clone() };
    check(&three, &theirs, "cannot change --server");
    let text = r#"{"names":["eastus","westeurope"],"milliseconds":[[1,12],[12,1]]}"#;
    let matrix = crate::wan::matrix::Matrix::parse(text).unwrap();
    let other = Plan { matrix, ..three.plan.clone() };
    let words =
        "the matrix has 12 ms between eastus and westeurope, but the cluster uses 84 ms";
    check(&three, &other, words);
    let mut other = three.plan.clone();
    other.account.consistency_policy.default_consistency_level =
        super::super::account::Level::Session;
    check(&three, &other, "cannot change consistencyPolicy");
}

#[test]
fn a_change_keeps_a_majority_of_members_that_take_part() {
    #[track_caller]
    fn check(first: &str, then: &str, unable: &[&str], words: Option<&str>) {
        let first = cluster(first);
        let next = first.towards(&plan(then, Some(&first.plan)), Some(0)).unwrap();
        let voters = first.plan.members.iter().map(|seat| {
            let name = seat.name.clone();
            let is_able = !unable.contains(&name.as_str());
            (name, is_able)
        });
        let lost = lost_majority(&next, &voters.collect::<Vec<_>>());
        assert_eq!(lost.is_some(), words.is_some(), "{lost:?}");
        assert!(lost.unwrap_or_default().contains(words.unwrap_or_default()));
    }
    let five = "--regions eastus,westeurope,japaneast,uksouth,centralus";
    let three = "--regions eastus,westeurope,japaneast";
    check(five, three, &[], None);
    check(five, three, &["uksouth-0", "centralus-0"], None);
    check(five, three, &["eastus-0"], None);
    let words = "1 of the 3 remaining voters would be available, which is not a quorum: cannot \
         reach eastus-0, japaneast-0";
    check(five, three, &["eastus-0", "japaneast-0"], Some(words));
    check(three, five, &["eastus-0"], None);
}
