//! Tests of the join rules. The joining member always has ID 9.

use super::*;
use orrery_proto::etcdserverpb::Member;
use orrery_tables::membership::Labels;

/// Parses one word per member: its ID, a letter each for name and host, then flags. `l` marks a
/// learner, each `-` a minute of downtime, `~` a lagging member, and `z` a member in the zone.
pub(in crate::membership::join) fn cluster(spec: &str) -> (Members, ClusterHealth) {
    let (down, caught_up, voters) = Default::default();
    let (mut members, minute) = (Members::default(), Duration::from_mins(1));
    let mut health = ClusterHealth {
        down,
        caught_up,
        voters,
        is_changing: false,
        replaced_for: None,
        may_replace: true,
        election: minute,
        replace_after: minute * 2,
    };
    for word in spec.split(' ') {
        let (id, flags) = (MemberId(word[..1].parse().unwrap()), &word[3..]);
        let (name, peer_ur_ls) = (word[1..2].to_owned(), vec![format!("http://{}:1", &word[2..3])]);
        let is_learner = flags.contains('l');
        let member = Member { id: id.0, name, peer_ur_ls, is_learner, ..Member::default() };
        health.voters.extend((!member.is_learner).then_some(id));
        health.caught_up.extend((!flags.contains('~')).then_some(id));
        let downtime = minute * flags.matches('-').count() as u32;
        health.down.extend(flags.contains('-').then_some((id, downtime)));
        let labels = Labels { zone: "z".into(), ..Labels::default() };
        members.labels.extend(flags.contains('z').then_some((id, labels)));
        members.rows.push(MemberRow { member, incarnation: Some(1) });
    }
    (members, health)
}

fn request(joiner: &str) -> JoinRequest {
    let peer_urls = vec![format!("HTTP://{}:1", &joiner[1..2])];
    let (name, zone) = (joiner[..1].into(), joiner[2..].into());
    JoinRequest { id: 9, name, peer_urls, zone, ..Default::default() }
}

/// `joiner` gives the name, host and zone of the joining member.
#[track_caller]
fn check(spec: &str, joiner: &str, expected: &str) {
    let (members, health) = cluster(spec);
    let step = format!("{:?}", next(&request(joiner), &members, &health));
    assert!(step.contains(expected), "{step}");
}

#[test]
fn wiped_member_replaces_itself() {
    check("1aa 2bb 3cc-", "cc", "Remove(MemberId(3))");
    check("1aa 2bb", "cc", "Add");
    check("1aa 2bb 9ccl~", "cc", "catching up");
    check("1aa 2bb 9ccl", "cc", "Promote");
    check("1aa 2bb 9cc", "cc", "Done");
    check("1aa 2bb 8ccl-", "cc", "Remove(MemberId(8))");
}

#[test]
fn moved_member_catches_up_before_replacing() {
    check("1aa 2bb 3cc-", "cd", "Add");
    check("1aa 2bb 3cc- 9cdl~", "cd", "catching up");
    check("1aa 2bb 3cc- 9cdl", "cd", "Remove(MemberId(3))");
    check("1aa 2bb 3cc 9cdl", "cd", "is still active");
}

#[test]
fn zone_replacement_waits_for_timeout() {
    check("1aa 2bb 3cc-z 9ddl", "ddz", "not yet for --join-replace-after");
    check("1aa 2bb 3cc--z 9ddl", "ddz", "Remove(MemberId(3))");
    check("1aa 2bb 3cc-- 9ddl", "ddz", "Promote");
    check("1aa 2bb 3ccz 9ddl", "ddz", "Promote");
}

#[test]
fn removal_requires_downtime_quorum_and_exclusivity() {
    check("1aa 2bb 3cc", "cc", "is still active");
    check("1aa 2bb 3cc-", "bc", "the name of one member and the peer URL of another");
    check("1aa 2bb- 3cc-", "cc", "no quorum");
    check("1aa 2bb 3cc 4dd- 8eel", "dd", "e is joining");
    let (members, health) = cluster("1aa 2bb 3cc-");
    let step = next(&request("cc"), &members, &ClusterHealth { may_replace: false, ..health });
    assert_eq!(step, Step::Wait(TOO_SOON.to_owned()));
}

#[test]
fn corrupt_member_leaves_only_healthy_cluster() {
    let allowed = |spec| {
        let (members, health) = cluster(spec);
        may_leave(MemberId(1), &members, &health).is_ok()
    };
    assert_eq!(["1aa 2bb 3cc", "1aal 2bb"].map(allowed), [true; 2]);
    assert_eq!(["1aa 2bb", "1aa 2bb 3cc 4dd 5ee-", "1aa 2bb 3cc 4ddl"].map(allowed), [false; 3]);
}

#[test]
fn removes_or_skips_only_unreachable_joining_learners() {
    let with_learner = |word: &str, has_joined: bool| {
        let (mut members, health) = cluster(&format!("1aa 2bb 3cc {word}"));
        members.rows[3].incarnation.take_if(|_| has_joined);
        (dead_learner(&members, &health), check_exclusive(&members, &health, &[]).is_ok())
    };
    assert_eq!(with_learner("4ddl-", true), (None, false));
    assert_eq!(with_learner("4ddl--", true), (Some(MemberId(4)), false));
    assert_eq!(with_learner("4ddl----------", true), (Some(MemberId(4)), true));
    assert_eq!(with_learner("4ddl----------", false), (None, false));
    assert_eq!(with_learner("4dd----------", true), (None, true));
}

#[test]
fn only_wanted_members_join() {
    let (mut members, health) = cluster("1aa 2bb");
    members.wanted = ["a", "b", "c"].map(String::from).into();
    assert_eq!(next(&request("cc"), &members, &health), Step::Add);
    assert_eq!(next(&request("dd"), &members, &health), Step::Wait(NOT_WANTED.to_owned()));
}
