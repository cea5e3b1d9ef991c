//! Tests of the advice that depends on the cluster's past.

use super::*;
use orrery_proto::care::{BackupOwner, HistoryIdentity, history_identity::Origin};

/// Returns member `a` after all others were removed, as seen through the endpoints of `a` and `b`.
fn survivor(origin: Origin) -> Observation {
    let mut observation = healthy();
    observation.reports.truncate(1);
    let report = &mut observation.reports[0];
    report.links.clear();
    report.removed_members = report.members.drain(1..).filter_map(|it| it.member).collect();
    let history = Some(HistoryIdentity { origin: origin.into(), ..HistoryIdentity::default() });
    report.care.as_mut().unwrap().owner = Some(BackupOwner { history, incarnations: Vec::new() });
    observation.failures = vec![failure("https://b:1", FailureCause::Refused)];
    observation
}

#[test]
fn members_of_an_earlier_history_are_kept_down() {
    for (origin, event) in
        [(Origin::ForcedRecovery, "forced recovery"), (Origin::Restore, "restore")]
    {
        let mut observation = survivor(origin);
        observation.failures.push(failure("alias-of-c:1", FailureCause::Name));
        let report = &mut observation.reports[0];
        report.wanted = ["a", "d"].map(Into::into).into();
        let added = Member { id: 9, is_learner: true, ..Member::default() };
        report.members.push(ListedMember { member: Some(added), labels: None });
        let codes = [
            Code::FormerMember,
            Code::NameUnresolved,
            Code::MemberMissing,
            Code::MemberUnresponsive,
        ];
        for code in codes {
            let fix = find(&observation, code).unwrap().fix;
            assert!(fix.contains(&format!("before the {event} ")), "{code:?}: {fix}");
            assert!(!fix.contains("Start"), "{code:?}: {fix}");
        }
    }
}

#[test]
fn removed_member_is_not_to_be_started() {
    let expected = "b (https://b:1): no longer a member, and not responding. Take it out of the \
                    endpoints of all clients. To use it again";
    check(&survivor(Origin::Bootstrap), Some(0), &[expected]);
}

#[test]
fn unknown_history_is_not_taken_for_a_harmless_one() {
    let mut observation = survivor(Origin::Bootstrap);
    (observation.reports[0].care, observation.reports[0].removed_members) = (None, Vec::new());
    let fix = find(&observation, Code::MemberDown).unwrap().fix;
    assert!(fix.contains("Keep them down") && !fix.contains("Start"), "{fix}");
}

#[test]
fn sole_voter_is_reported_unless_it_is_intended() {
    let severity = |origin, change: fn(&mut MemberReport)| {
        let mut observation = survivor(origin);
        change(&mut observation.reports[0]);
        find(&observation, Code::SoleVoter).map(|finding| finding.severity)
    };
    assert_eq!(severity(Origin::ForcedRecovery, |_| ()), Some(Severity::Warning));
    assert_eq!(severity(Origin::Bootstrap, |_| ()), Some(Severity::Note));
    assert_eq!(severity(Origin::ForcedRecovery, |it| it.wanted = vec!["a".into()]), None);
    assert_eq!(severity(Origin::Bootstrap, |it| it.removed_members.clear()), None);
}
