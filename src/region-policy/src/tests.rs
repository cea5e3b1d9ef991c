//! Example and property tests of region policies and leader placement.

use std::time::Duration;

use proptest::prelude::*;

use super::*;
use orrery_types::MemberId;

const EAST: &str = "eastus";
const WEST: &str = "westeurope";
const JAPAN: &str = "japaneast";

fn policy(order: &[&str]) -> RegionPolicy {
    RegionPolicy::new(order.iter().map(|name| (*name).to_owned()).collect()).unwrap()
}

/// Formats the regions in priority order, prefixing offline ones with `-`.
fn order(policy: &RegionPolicy) -> String {
    let show = |loc: &Location| format!("{}{}", if loc.offline { "-" } else { "" }, loc.name);
    policy.locations.iter().map(show).collect::<Vec<_>>().join(" ")
}

#[test]
fn validates_region_names() {
    for name in ["eastus", "westus2", "us-east-1", "1", &"a".repeat(63)] {
        assert!(is_valid_name(name), "{name:?}");
    }
    for name in ["", "East US", "eastUS", "ost.us", "öst", &"a".repeat(64)] {
        assert!(!is_valid_name(name), "{name:?}");
    }
}

#[test]
fn rejects_invalid_priorities() {
    #[track_caller]
    fn check(priorities: &[(&str, u32)], expected: &str) {
        let err = sort_by_priority(priorities.iter().copied()).unwrap_err();
        assert_eq!(err.to_string(), expected);
    }
    check(
        &[(EAST, 0), (WEST, 1), (JAPAN, 1)],
        "failover priority 1 is given to both westeurope and japaneast: priorities must be \
         unique, from 0 to 2",
    );
    check(
        &[(EAST, 0), (WEST, 2)],
        "no region has failover priority 1: priorities must cover 0 to 1",
    );
    check(
        &[(EAST, 1), (WEST, u32::MAX)],
        "no region has failover priority 0: priorities must cover 0 to 1",
    );
    check(&[(EAST, 0), (EAST, 1)], "region eastus is listed twice");
    check(&[("East US", 0)], "invalid region name \"East US\": expected 1 to 63 of a-z, 0-9 and -");
    assert_eq!(sort_by_priority([(WEST, 1), (EAST, 0)]).unwrap(), [EAST, WEST]);
}

#[test]
fn validates_regions_against_members() {
    /// In `members`, the prefix `l:` marks a learner and `?` an unspecified region.
    #[track_caller]
    fn check(locations: &[&str], members: &[&str], expected: Option<&str>) {
        let members = members.iter().enumerate().map(|(i, token)| MemberLocation {
            member: ["m0", "m1", "m2", "m3", "m4"][i],
            region: token.trim_start_matches("l:").trim_start_matches('?'),
            is_voter: !token.starts_with("l:"),
        });
        let (policy, members) = (policy(locations), members.collect::<Vec<_>>());
        let result = check_locations(&policy.locations, &members)
            .and_then(|()| check_write_region(policy.write_region(), &members));
        assert_eq!(result.map_err(|err| err.to_string()).err().as_deref(), expected);
    }
    check(&[EAST, WEST, JAPAN], &[EAST, WEST, JAPAN], None);
    check(&[EAST], &[EAST, EAST, EAST], None);
    check(&[EAST, WEST], &[EAST, WEST, JAPAN], None);
    check(&[EAST, JAPAN], &[EAST, "l:japaneast"], None);
    check(
        &[EAST, "mars"],
        &[WEST, EAST, EAST],
        Some("region mars has no members; known regions: eastus, westeurope"),
    );
    check(
        &[EAST],
        &["?", "?"],
        Some("region eastus has no members; known regions: none (see --region)"),
    );
    check(
        &[EAST, WEST],
        &[EAST, EAST, WEST],
        Some(
            "voters are in only two regions, eastus and westeurope: losing the larger one loses \
             quorum, and the other cannot elect a leader or accept writes; start a voter or a \
             witness in a third region",
        ),
    );
    check(
        &[EAST, WEST, JAPAN],
        &[EAST, WEST, JAPAN, "?"],
        Some("voter m3 has no region: start it with --region"),
    );
    check(
        &[JAPAN, EAST],
        &[EAST, "l:japaneast"],
        Some("region japaneast cannot be the write region: it has no voter that can lead"),
    );
}

#[test]
fn policy_changes_match_cosmos_db() {
    let first = policy(&[EAST, WEST, JAPAN]);
    assert_eq!(first.write_region(), EAST);
    let switched = first.with_write_region(JAPAN).unwrap();
    assert_eq!(order(&switched), "japaneast eastus westeurope");
    let lost = first.with_offline(EAST).unwrap();
    assert_eq!(order(&lost), "westeurope japaneast -eastus");
    assert_eq!(lost.write_region(), WEST);
    let back = lost.with_online(EAST).unwrap();
    assert_eq!(order(&back), "westeurope japaneast eastus");
    assert_eq!((first.version, switched.version, back.version), (1, 2, 3));
    let two_lost = lost.with_offline(WEST).unwrap();
    assert_eq!(order(&two_lost), "japaneast -eastus -westeurope");
    let one_back = two_lost.with_online(WEST).unwrap();
    assert_eq!(order(&one_back), "japaneast westeurope -eastus");

    let err = |result: Result<RegionPolicy, Rejection>| result.unwrap_err();
    assert_eq!(err(lost.with_write_region(EAST)), Rejection::Offline(EAST.into()));
    assert_eq!(err(two_lost.with_offline(JAPAN)), Rejection::LastOnline(JAPAN.into()));
    assert_eq!(err(first.with_offline("mars")), Rejection::NotInPolicy("mars".into()));
    let two = vec![EAST.to_owned(), WEST.to_owned()];
    assert_eq!(err(first.with_priorities(two.clone())), Rejection::MissingRegion(JAPAN.into()));
    assert_eq!(order(&first.with_locations(two).unwrap()), "eastus westeurope");
    assert_eq!(err(first.with_locations(Vec::new())), Rejection::NoLocations);
}

/// Parses one `id:region:seconds` token per member. An `l` after the id marks a learner; the
/// seconds are time spent healthy (`+`) or unhealthy (`-`).
fn parse_members(spec: &str) -> Vec<MemberView<'_>> {
    let member = |token| {
        let mut parts = str::split(token, ':');
        let (id, region, time) = (parts.next(), parts.next(), parts.next());
        let (id, region, time) = (id.unwrap(), region.unwrap(), time.unwrap());
        let secs = Duration::from_secs(time[1..].parse().unwrap());
        let health = if time.starts_with('+') { Health::Healthy } else { Health::Unhealthy };
        let can_lead = !id.ends_with('l');
        let id = MemberId(id[..1].parse().unwrap());
        MemberView { id, region, can_lead, health: health(secs) }
    };
    spec.split(' ').map(member).collect()
}

#[test]
fn places_leader_by_policy() {
    #[track_caller]
    fn check(policy: &RegionPolicy, members: &str, expected: Decision) {
        assert_eq!(decide(policy, &parse_members(members), MemberId(1)), expected, "{members}");
    }
    let to = |id| Decision::Transfer(MemberId(id));
    let manual = policy(&[EAST, WEST, JAPAN]);
    check(&manual, "1:eastus:+9 2:westeurope:+9 3:japaneast:+9", Decision::Stay);
    check(&manual, "1:westeurope:+9 2:eastus:+9 3:japaneast:+9", to(2));
    // Transfer only after the stability delay, and to the member healthy the longest.
    check(&manual, "1:westeurope:+9 2:eastus:+2 3:japaneast:+9", Decision::Stay);
    check(&manual, "1:westeurope:+9 2:eastus:+5 3:eastus:+7 4:eastus:-9", to(3));
    // The write region is down: the next region leads, and replaces it after `FAILED_AFTER`.
    check(&manual, "1:japaneast:+99 2:eastus:-5 3:westeurope:+9", to(3));
    check(&manual, "1:westeurope:+9 2:eastus:-9 3:japaneast:+9", Decision::Stay);
    check(&manual, "1:westeurope:+9 2:eastus:-10 3:japaneast:+9", Decision::BecomeWriteRegion);
    check(&manual, "1:westeurope:+99 2:eastus:-99 3:eastus:-2", Decision::Stay);
    check(&manual, "1:japaneast:+99 2:eastus:-99 3:westeurope:-99", Decision::BecomeWriteRegion);
    // Learners never lead, and a region of learners has not failed.
    check(&manual, "1:westeurope:+99 2l:eastus:+99", Decision::Stay);
    check(&manual, "1:westeurope:+99 2l:eastus:-99", Decision::Stay);
    // A leader outside the policy's regions transfers to the best region that can lead.
    check(&manual, "1:mars:+99 2:eastus:-99 3:westeurope:+99", to(3));
    check(&manual, "1:mars:+99 2:eastus:-99 3:westeurope:-99", Decision::Stay);

    let automatic = manual.with_rules(None, Some(Failback::After(Duration::from_secs(60))));
    check(&automatic, "1:westeurope:+99 2:eastus:-99 3:japaneast:+99", Decision::Stay);
    check(&automatic, "1:westeurope:+99 2:eastus:+59 3:japaneast:+99", Decision::Stay);
    check(&automatic, "1:westeurope:+99 2:eastus:+60 3:japaneast:+99", to(2));
    check(&automatic, "1:japaneast:+99 2:eastus:-99 3:westeurope:+3", to(3));
    let ineligible = automatic.with_offline(JAPAN).unwrap();
    check(&ineligible, "1:japaneast:+99 2:eastus:+3 3:westeurope:+99", to(2));
    let ineligible = automatic.with_rules(Some(false), None);
    check(&ineligible, "1:westeurope:+99 2:eastus:+3 3:japaneast:+99", to(2));
    let no_failover = manual.with_rules(Some(false), None);
    check(&no_failover, "1:westeurope:+99 2:eastus:-99 3:japaneast:+99", Decision::Stay);
    check(&no_failover, "1:westeurope:+99 2:eastus:+3 3:japaneast:+99", to(2));
    let offline = manual.with_offline(EAST).unwrap();
    check(&offline, "1:eastus:+99 2:westeurope:+3 3:japaneast:+99", to(2));
    check(&offline, "1:westeurope:+99 2:eastus:+99 3:japaneast:+99", Decision::Stay);
}

#[test]
fn ineligible_members_do_not_campaign() {
    #[track_caller]
    fn check(policy: &RegionPolicy, voters: &[&str], expected: &[bool]) {
        let may = |region: &&str| may_campaign(policy, region, voters.iter().copied());
        assert_eq!(voters.iter().map(may).collect::<Vec<_>>(), expected);
    }
    let all = policy(&[EAST, WEST, JAPAN]);
    check(&all, &[EAST, WEST, JAPAN, ""], &[true; 4]);
    check(&all.with_offline(EAST).unwrap(), &[EAST, WEST, JAPAN], &[false, true, true]);
    let no_failover = all.with_rules(Some(false), None);
    check(&no_failover, &[EAST, WEST, JAPAN, ""], &[true, false, false, false]);
    check(&no_failover.with_offline(EAST).unwrap(), &[EAST, WEST, JAPAN], &[false, true, false]);
    // No member is in the write region any more.
    check(&no_failover, &[WEST, JAPAN], &[true, true]);
}

#[test]
fn successor_is_in_best_healthy_region() {
    let all = policy(&[EAST, WEST, JAPAN]);
    let next =
        |policy: &RegionPolicy, members| successor(policy, &parse_members(members), MemberId(1));
    let members = "1:eastus:+9 2:eastus:+1 3:westeurope:+9 4:japaneast:+9";
    assert_eq!(next(&all, members), Some(MemberId(2)));
    assert_eq!(next(&all.with_offline(EAST).unwrap(), members), Some(MemberId(3)));
    assert_eq!(next(&all, "1:eastus:+9 2:eastus:-1 3:westeurope:-1"), None);
}

/// A policy change, possibly with unknown region names.
#[derive(Clone, Debug)]
enum Change {
    WriteRegion(String),
    Offline(String),
    Online(String),
    Priorities(Vec<String>),
    Rules(Option<bool>, Option<Failback>),
}

fn name() -> impl Strategy<Value = String> {
    prop_oneof![Just(EAST), Just(WEST), Just(JAPAN), Just("mars")].prop_map(str::to_owned)
}

fn change() -> impl Strategy<Value = Change> {
    let failback = prop_oneof![
        Just(Failback::Manual),
        (0..9u64).prop_map(|secs| Failback::After(Duration::from_secs(secs))),
    ];
    prop_oneof![
        name().prop_map(Change::WriteRegion),
        name().prop_map(Change::Offline),
        name().prop_map(Change::Online),
        prop::sample::subsequence(vec![JAPAN, EAST, WEST], 2..=3)
            .prop_map(|names| Change::Priorities(names.into_iter().map(str::to_owned).collect())),
        (prop::option::of(any::<bool>()), prop::option::of(failback))
            .prop_map(|(automatic, failback)| Change::Rules(automatic, failback)),
    ]
}

fn apply_all(mut policy: RegionPolicy, changes: Vec<Change>) -> RegionPolicy {
    for change in changes {
        let after = match change {
            Change::WriteRegion(name) => policy.with_write_region(&name),
            Change::Offline(name) => policy.with_offline(&name),
            Change::Online(name) => policy.with_online(&name),
            Change::Priorities(order) => policy.with_priorities(order),
            Change::Rules(automatic, failback) => Ok(policy.with_rules(automatic, failback)),
        };
        policy = after.unwrap_or(policy);
    }
    policy
}

fn members() -> impl Strategy<Value = Vec<(String, bool, bool, u64)>> {
    prop::collection::vec((name(), any::<bool>(), any::<bool>(), 0..20u64), 1..6)
}

fn to_views(members: &[(String, bool, bool, u64)]) -> Vec<MemberView<'_>> {
    let mut all = Vec::new();
    for (id, (region, can_lead, healthy, secs)) in (1..).zip(members) {
        let time = Duration::from_secs(*secs);
        let health = if *healthy { Health::Healthy(time) } else { Health::Unhealthy(time) };
        all.push(MemberView { id: MemberId(id), region, can_lead: *can_lead, health });
    }
    all
}

proptest! {
    #[test]
    fn policy_keeps_write_region_and_round_trips(
        changes in prop::collection::vec(change(), 0..12),
    ) {
        let policy = apply_all(policy(&[EAST, WEST, JAPAN]), changes);
        let mut names: Vec<&str> =
            policy.locations.iter().map(|location| location.name.as_str()).collect();
        names.sort_unstable();
        prop_assert_eq!(names, [EAST, JAPAN, WEST]);
        prop_assert_eq!(policy.rank(policy.write_region()), Some(0));
        prop_assert_eq!(RegionPolicy::from_wire(&policy.to_wire()), Ok(policy));
    }

    #[test]
    fn transfers_only_to_healthy_voter_in_better_region(
        changes in prop::collection::vec(change(), 0..6),
        members in members(),
    ) {
        let policy = apply_all(policy(&[EAST, WEST, JAPAN]), changes);
        let views = to_views(&members);
        let leader = views[0];
        let rank = |region: &str| policy.rank(region).unwrap_or(usize::MAX);
        match decide(&policy, &views, leader.id) {
            Decision::Stay => {}
            Decision::Transfer(to) => {
                let to = views.iter().find(|member| member.id == to).unwrap();
                prop_assert!(to.can_lead && matches!(to.health, Health::Healthy(_)));
                prop_assert!(rank(to.region) < rank(leader.region));
                // The placement is stable: the new leader does not transfer again.
                prop_assert!(!matches!(decide(&policy, &views, to.id), Decision::Transfer(_)));
            }
            Decision::BecomeWriteRegion => {
                prop_assert!(policy.automatic_failover && policy.failback == Failback::Manual);
                let after = policy.with_write_region(leader.region).unwrap();
                prop_assert_eq!(decide(&after, &views, leader.id), Decision::Stay);
            }
        }
    }

    #[test]
    fn some_voter_may_always_campaign(
        changes in prop::collection::vec(change(), 0..6),
        members in members(),
    ) {
        let policy = apply_all(policy(&[EAST, WEST, JAPAN]), changes);
        let regions = || members.iter().map(|(region, ..)| region.as_str());
        prop_assert!(regions().any(|region| may_campaign(&policy, region, regions())));
    }
}
