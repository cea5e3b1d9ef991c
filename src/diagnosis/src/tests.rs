//! Tests of the findings, on a cluster of five members in three regions.

mod history;

use super::*;
use orrery_proto::{
    care::MemberCare,
    command::Labels,
    diagnosis::{FailureCause, ListedMember, PeerLink},
    etcdserverpb::{AlarmMember, AlarmType, Member},
    health::{Condition, MemberHealthState},
};

/// Name, region and zone of the members 1 to 5. Member 1 is the leader.
const MEMBERS: [(&str, &str, &str); 5] = [
    ("a", "east", "1"),
    ("b", "east", "2"),
    ("c", "west", "1"),
    ("d", "west", "1"),
    ("e", "north", ""),
];

fn healthy() -> Observation {
    let listed = (1..).zip(MEMBERS).map(|(id, (name, region, zone))| {
        let client_ur_ls = vec![format!("https://{name}:1")];
        let member = Member { id, name: name.into(), client_ur_ls, ..Member::default() };
        let labels = Labels { region: region.into(), zone: zone.into(), role: 0 };
        ListedMember { member: Some(member), labels: Some(labels) }
    });
    let link = |member| PeerLink {
        member,
        round_trip_us: 9,
        usual_round_trip_us: 9,
        ..Default::default()
    };
    let report = |(id, (name, ..)): (u64, (&str, &str, &str))| MemberReport {
        id,
        cluster_id: 7,
        leader: 1,
        care: Some(MemberCare { name: name.into(), ..MemberCare::default() }),
        members: listed.clone().collect(),
        links: (1..=5).filter(|peer| *peer != id).map(link).collect(),
        ..MemberReport::default()
    };
    Observation { reports: (1..).zip(MEMBERS).map(report).collect(), ..Observation::default() }
}

/// Changes the links for which `selects(from, to)` holds.
fn with_links(selects: impl Fn(u64, u64) -> bool, change: impl Fn(&mut PeerLink)) -> Observation {
    let mut observation = healthy();
    for MemberReport { id, links, .. } in &mut observation.reports {
        links.iter_mut().filter(|link| selects(*id, link.member)).for_each(&change);
    }
    observation
}

fn cut(selects: impl Fn(u64, u64) -> bool) -> Observation {
    with_links(selects, |link| link.error = "no response".to_owned())
}

fn without(ids: &[u64], error: &str) -> Observation {
    let mut observation =
        with_links(|_, to| ids.contains(&to), |link| link.error = error.to_owned());
    observation.reports.retain(|report| !ids.contains(&report.id));
    observation
}

/// Checks the failure tolerance, and the start of each finding that is more than a note.
#[track_caller]
fn check(observation: &Observation, tolerance: Option<usize>, expected: &[&str]) -> Assessment {
    let assessment = observation.assess();
    let findings = assessment.findings.iter().filter(|finding| finding.severity != Severity::Note);
    let found: Vec<String> = findings.map(|f| format!("{} {}", f.message, f.fix)).collect();
    let matches = found.iter().zip(expected).all(|(found, start)| found.starts_with(start));
    assert!(matches && found.len() == expected.len(), "{found:#?}");
    assert_eq!(assessment.failure_tolerance, tolerance);
    assessment
}

#[test]
fn notes_do_not_affect_the_verdict() {
    let assessment = check(&healthy(), Some(2), &[]);
    assert_eq!(
        (assessment.verdict, assessment.findings[0].code),
        (Verdict::Healthy, Code::NoBackup)
    );
}

#[test]
fn names_a_member_whose_release_lacks_the_format_in_use() {
    let fix = |noted_format| {
        let mut observation = healthy();
        for report in &mut observation.reports {
            let (release, format) = if report.id == 3 { ("0.2.0", 8) } else { ("0.3.0", 10) };
            let care = report.care.as_mut().unwrap();
            (care.format, care.noted_format) = (format, format.min(noted_format));
            report.release = release.into();
        }
        let mut findings = observation.assess().findings.into_iter();
        findings.find(|finding| finding.code == Code::ReleasesDiffer).unwrap().fix
    };
    assert_eq!(fix(8), "Finish the rolling upgrade.");
    assert_eq!(fix(9), "Upgrade c: peers refuse a release without command format 9.");
}

#[test]
fn upgraded_members_return_only_if_they_lack_a_quorum() {
    let fixes = |older: &[u64], leader| {
        let mut observation = without(older, "refused");
        observation.reports[0].release = "0.4.0".into();
        for report in &mut observation.reports {
            report.leader = leader;
            let links = report.links.iter_mut().filter(|link| older.contains(&link.member));
            links.for_each(|link| link.set_cause(FailureCause::OlderRelease));
        }
        let findings = observation.assess().findings.into_iter();
        Vec::from_iter(findings.filter(|it| it.code == Code::ReleasesDiffer).map(|it| it.fix))
    };
    assert_eq!(fixes(&[3], 1), ["Upgrade to 0.3.0 first."]);
    let without_quorum = fixes(&[3, 4, 5], 0);
    assert!(!without_quorum.is_empty());
    assert!(without_quorum.iter().all(|fix| fix.starts_with("Return the upgraded members")));
}

#[test]
fn names_unreachable_members_and_the_failed_step() {
    let refused = "c: not running (connection refused). Start the process. If it is gone for good: \
                   `orrery members set a,b,e,d`";
    let assessment = check(&without(&[3], "Connection refused"), Some(1), &[refused]);
    assert_eq!(assessment.verdict, Verdict::NeedsAttention);
    check(&without(&[3, 4], "no response"), Some(0), &["c, d (all of region west): no response"]);
    let unresolved = "b (all of zone east/2): its name does not resolve";
    let mut typed = without(&[3], "https://tls-3: connection refused");
    let links = typed.reports.iter_mut().flat_map(|report| &mut report.links);
    links.filter(|link| link.member == 3).for_each(|link| link.set_cause(FailureCause::Refused));
    check(&typed, Some(1), &[refused]);
    check(&without(&[2], "failed to lookup address"), Some(1), &[unresolved]);
    check(
        &without(&[3], "tls: bad certificate"),
        Some(1),
        &["c: TLS fails: tls: bad certificate."],
    );

    let mut waiting = without(&[3], "connection closed");
    let (endpoint, error) = ("c:1".to_owned(), "waiting to join: why".to_owned());
    waiting.failures.push(EndpointFailure {
        endpoint,
        member: None,
        error,
        cause: FailureCause::Waiting,
    });
    check(&waiting, Some(1), &["c: waiting to join: why."]);
}

#[test]
fn stale_leader_is_not_taken_for_a_quorum() {
    let lost = ["The quorum is lost: 2 of 5", "e (all of region north)", "c, d (all"];
    assert_eq!(check(&without(&[3, 4, 5], "x"), None, &lost).verdict, Verdict::NotServing);
    check(&without(&[1], "x"), None, &["There is no leader, although 4 of 5", "a (all of zone"]);
    let isolated = ["There is no leader", "a (all of zone east/1): cut off"];
    check(&cut(|from, to| from == 1 || to == 1), None, &isolated);
    check(&Observation::default(), None, &["No member responds."]);
}

#[test]
fn explains_links_by_region_member_or_pair() {
    let is_west = |id| [3, 4].contains(&id);
    check(&cut(|a, b| is_west(a) != is_west(b)), Some(0), &["c, d (all of region west): cut off"]);
    check(&cut(|a, b| a == 4 || b == 4), Some(1), &["d: cut off"]);
    let between = "The link between region north and region west is cut.";
    check(&cut(|a, b| is_west(a) && b == 5 || a == 5 && is_west(b)), Some(2), &[between]);
    check(
        &cut(|a, b| (a, b) == (3, 4)),
        Some(2),
        &["c cannot connect to d, but the other way works."],
    );
    let slow = with_links(|a, b| is_west(a) != is_west(b), |link| link.round_trip_us += 200_000);
    check(&slow, Some(2), &["c, d (all of region west): slow, round trips take 200 ms more"]);
    let skewed = with_links(|_, to| to == 2, |link| link.clock_offset_ms = -5000);
    check(&skewed, Some(2), &["The clocks of a and b differ by 5 s."]);
}

#[test]
fn finds_members_of_another_cluster_or_list() {
    let mut observation = healthy();
    let stray = MemberReport {
        id: 9,
        cluster_id: 8,
        term: 99,
        leader: 0,
        ..observation.reports[1].clone()
    };
    observation.reports.push(stray);
    observation.reports[2].members.pop();
    check(&observation, Some(2), &["c has a different membership list", "b belongs to cluster 8"]);
}

#[test]
fn split_brain_is_critical_and_the_recovered_side_is_the_reference() {
    let mut observation = healthy();
    let survivor = &mut observation.reports[4];
    survivor.members.drain(..4);
    (survivor.leader, survivor.links) = (5, Vec::new());
    assert_eq!(observation.assess().heading(), "Split brain", "with the same cluster ID");

    let survivor = &mut observation.reports[4];
    (survivor.cluster_id, survivor.former_cluster_ids) = (8, vec![7]);
    let expected = "Two clusters accept writes: e (cluster 8, revision 0) and a, b, c, d (cluster 7, \
                    revision 0). A forced recovery has excluded a, b, c, d.";
    let expected = [expected, "e is the only voter left after a forced recovery"];
    assert_eq!(check(&observation, Some(0), &expected).verdict, Verdict::NotServing);
}

#[test]
fn kept_volumes_do_not_outvote_the_cluster_that_waits_for_them() {
    let mut observation = healthy();
    observation.reports.truncate(3);
    observation.reports[1..].iter_mut().for_each(|kept| (kept.cluster_id, kept.leader) = (6, 0));
    observation.reports[0].members.truncate(1);
    observation.reports[0].wanted = ["a", "b", "c"].map(Into::into).into();
    check(&observation, Some(0), &["b belongs to cluster 6", "c belongs to", "Wanted, but not"]);
}

#[test]
fn leader_change_between_two_reports_is_no_split_brain() {
    let mut observation = healthy();
    (observation.reports[1].leader, observation.reports[1].term) = (2, 1);
    check(&observation, Some(2), &[]);
}

#[test]
fn finds_exhausted_resources() {
    let mut observation = Observation { now: 1000, ..healthy() };
    let report = &mut observation.reports[0];
    report.alarms.push(AlarmMember { member_id: 1, alarm: AlarmType::Nospace.into() });
    (report.disk_free, report.disk_reserve, report.db_size, report.quota) = (1, 2, 85, 100);
    for (report, end) in observation.reports.iter_mut().zip([900, 900, 1000 + 86_400 * 3, i64::MAX])
    {
        report.certificates.push(CertificateEnd { of: "--cert-file".to_owned(), end, lifetime: 0 });
    }
    for (of, end) in [("--renewed", 2000), ("--overdue", 1100)] {
        let certificate = CertificateEnd { of: of.to_owned(), end, lifetime: 3600 };
        observation.reports[0].certificates.push(certificate);
    }
    let expected = [
        "a has an active NOSPACE alarm: writes are rejected. Free space on its disk",
        "The certificate in --cert-file of a, b expired 100 s ago.",
        "The certificate in --overdue of a expires in 100 s.",
        "The certificate in --cert-file of c expires in 3 days.",
        "The disk of a is full",
        "The store of a uses 85 % of its quota.",
    ];
    assert_eq!(check(&observation, Some(2), &expected).verdict, Verdict::NotServing);
}

#[test]
fn without_probes_only_reporting_members_count() {
    let mut observation = healthy();
    observation.reports.truncate(1);
    (observation.reports[0].links, observation.reports[0].care) = (Vec::new(), None);
    let assessment = check(&observation, Some(0), &["b (all", "e (all", "c, d (all"]);
    assert!(assessment.findings[0].fix.ends_with("`etcdctl member remove 2`"));
    assert_eq!(assessment.members[1].state, "unknown");
}

#[test]
fn names_what_is_open() {
    use orrery_proto::diagnosis::Exposure;

    let notes = |change: fn(u64, &mut Exposure)| {
        let mut observation = healthy();
        for report in &mut observation.reports {
            let mut exposure = Exposure { is_auth_disabled: true, ..Exposure::default() };
            change(report.id, &mut exposure);
            report.exposure = Some(exposure);
        }
        let findings = super::security::check(&Cluster::new(&observation));
        findings.into_iter().map(|finding| finding.message).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(notes(|_, _| ()), "");
    assert_eq!(
        notes(|id, open| open.clients_without_tls = id == 2),
        "Traffic is not encrypted at b. Every client may read and change all keys at b."
    );
    assert_eq!(
        notes(|_, open| (open.clients_unverified, open.is_auth_disabled) = (true, false)),
        ""
    );
    assert_eq!(notes(|_, open| open.peers_unverified = true), "Peers are not authenticated.");
    assert!(notes(|_, open| open.clients_may_join = true).starts_with("One CA signs"));
}

/// Gives the members `ids` a condition that has lasted 12 s.
fn with_condition(ids: &[u64], condition: Condition) -> Observation {
    let mut observation = healthy();
    for report in observation.reports.iter_mut().filter(|report| ids.contains(&report.id)) {
        let health = MemberHealthState { condition: condition.into(), age_ms: 12_000 };
        report.care.as_mut().unwrap().health = Some(health);
    }
    observation
}

#[test]
fn members_without_progress_do_not_count_towards_the_quorum() {
    let log = "The Raft log disk of";
    let one = check(&with_condition(&[2], Condition::LogStalled), Some(1), &[log]);
    assert_eq!((one.verdict, one.members[1].state), (Verdict::NeedsAttention, "stalled"));
    let majority = check(&with_condition(&[1, 2, 3], Condition::LogStalled), None, &[log; 3]);
    assert_eq!(majority.verdict, Verdict::NotServing);
    check(&with_condition(&[2], Condition::Starting), Some(1), &["b has not caught up since"]);
    check(&with_condition(&[2], Condition::Healthy), Some(2), &[]);
}

#[test]
fn stalled_member_is_not_said_to_catch_up() {
    let mut observation = with_condition(&[1], Condition::ApplyStalled);
    observation.reports[0].committed = 9000;
    observation.reports[1..].iter_mut().for_each(|report| report.applied = 9000);
    check(&observation, Some(1), &["a has applied nothing to its data disk for 12 s."]);
}

fn failure(endpoint: &str, cause: FailureCause) -> EndpointFailure {
    EndpointFailure { endpoint: endpoint.to_owned(), member: None, error: "x".to_owned(), cause }
}

fn find(observation: &Observation, code: Code) -> Option<Finding> {
    observation.assess().findings.into_iter().find(|finding| finding.code == code)
}

fn for_each_care(observation: &mut Observation, change: impl Fn(&mut MemberCare)) {
    observation.reports.iter_mut().flat_map(|report| &mut report.care).for_each(change);
}

#[test]
fn running_members_are_not_to_be_started_or_recovered() {
    let first = |cause, end| {
        let own = CertificateEnd { of: "--cert".to_owned(), end, lifetime: 0 };
        let failures = vec![failure("a:1", FailureCause::Refused), failure("b:1", cause)];
        let observation = Observation { failures, certificates: vec![own], ..Default::default() };
        observation.assess().findings.remove(0).message
    };
    let expired = "No member can be reached: a certificate has expired.";
    assert_eq!(first(FailureCause::Expired, i64::MAX), expired);
    assert_eq!(first(FailureCause::Tls, -1), expired);
    assert_eq!(first(FailureCause::Tls, i64::MAX), "No member can be reached: TLS fails.");
    assert_eq!(first(FailureCause::Waiting, i64::MAX), "No member serves yet.");
    assert_eq!(first(FailureCause::Refused, -1), "No member responds.");
    let fix = find(&without(&[3, 4, 5], "certificate expired"), Code::NoQuorum).unwrap().fix;
    assert!(fix.starts_with("Other voters run, but a certificate has expired. Renew"), "{fix}");
}

#[test]
fn dead_member_replaces_itself_if_members_can_join() {
    let mut observation = without(&[3], "connection refused");
    let replaces =
        |it: &Observation| find(it, Code::MemberDown).unwrap().fix.contains("replaces itself");
    assert!(!replaces(&observation));
    for_each_care(&mut observation, |care| care.flags = vec!["members-file".to_owned()]);
    assert!(replaces(&observation));
}

#[test]
fn names_in_commands_stay_one_word() {
    let command = |name: &str, code| {
        let mut observation = without(&[3], "connection refused");
        for report in &mut observation.reports {
            report.members[0].member.as_mut().unwrap().name = name.to_owned();
        }
        observation.reports[0].excluded_data = vec!["/my data".to_owned()];
        observation.quotas = vec![PrefixQuotaUse { prefix: name.to_owned(), percent: 99 }];
        find(&observation, code).unwrap().fix.split('`').nth(1).unwrap().to_owned()
    };
    assert_eq!(command("a;>x", Code::MemberDown), "orrery members set 'a;>x,b,e,d'");
    assert_eq!(command("a`", Code::MemberDown), r"orrery members set 'a'$'\140'',b,e,d'");
    // `orrery members set` would take these for other members, or for a flag.
    for name in ["a,c", "c", "-a"] {
        assert_eq!(command(name, Code::MemberDown), "etcdctl member remove 3");
    }
    assert_eq!(command("../$a", Code::ExcludedData), "mv -- '/my data' '..-$a.lost'");
    assert!(command("/$a", Code::PrefixQuota).contains(" --limit='/$a' "));
}

#[test]
fn finds_a_leader_outside_the_write_region() {
    use orrery_proto::region::{Account, Location};

    let fix = |mut observation: Observation, order: [&str; 3]| {
        let location = |name: &str| Location {
            location_name: name.to_owned(),
            offline: name == "north",
            ..Location::default()
        };
        let policy = Account { locations: order.map(location).into(), ..Account::default() };
        observation.reports.iter_mut().for_each(|it| it.region_policy = Some(policy.clone()));
        find(&observation, Code::LeaderOutsideWriteRegion).map(|finding| finding.fix)
    };
    assert_eq!(fix(healthy(), ["north", "east", "west"]), None);
    let order = ["west", "east", "north"];
    assert!(fix(healthy(), order).unwrap().ends_with("`orrery region failover --to=west`."));
    let lost = fix(without(&[3, 4], "x"), order).unwrap();
    assert!(lost.ends_with("`orrery region failover --to=east`."), "{lost}");
}

#[test]
fn finds_an_audit_log_without_auditing() {
    use orrery_proto::audit::{AuditSet, AuditStatus};

    let severity = |directory: &str, enabled, sequence, hash: &str| {
        let config = Some(AuditSet { enabled, ..AuditSet::default() });
        let (directory, hash) = (directory.to_owned(), hash.to_owned());
        let status = AuditStatus { config, sequence, directory, hash, ..AuditStatus::default() };
        let mut observation = healthy();
        for_each_care(&mut observation, |care| care.audit = Some(status.clone()));
        find(&observation, Code::AuditDisabled).map(|finding| finding.severity)
    };
    assert_eq!(severity("/audit", false, 0, ""), Some(Severity::Warning));
    assert_eq!(severity("/audit", false, 2, "ab"), Some(Severity::Note));
    assert_eq!(severity("/audit", true, 1, "ab"), None);
    assert_eq!(severity("/audit", false, 0, "ab"), None, "audit-ended covers it");
    assert_eq!(severity("", false, 0, ""), None);
}
