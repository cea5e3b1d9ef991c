//! Tests of the join rules. The joining member always has ID 9.

use super::*;
use crate::membership::Labels;
use base::proto::etcdserverpb::Member;

/// Parses one word per member: its ID, a letter each for name and host, then flags. `l` marks a
/// learner, each `-` a minute of downtime, `~` a lagging member, and `z` a member in the zone.
fn cluster(words: &str) -> (Members, Seen) {
    let (silent, in_step, voters) = Default::default();
    let (mut members, minute) = (Members::default(), Duration::from_mins(1));
    let mut seen = Seen {
        silent,
        in_step,
        voters,
        is_changing: false,
        replaced_for: None,
        may_replace: true,
        election: minute,
        replace_after: minute * 2,
    };
    for word in words.split(' ') {
        let (id, marks) = (MemberId(word[..1].parse().unwrap()), &word[3..]);
        let (name, peer_ur_ls) = (word[1..2].to_owned(), vec![format!("http://{}:1", &word[2..3])]);
        let member = Member {
            id: id.0,
            name,
            peer_ur_ls,
            is_learner: marks.contains('l'),
            ..Member::default()
        };
        seen.voters.extend((!member.is_learner).then_some(id));
        seen.in_step.extend((!marks.contains('~')).then_some(id));
        seen.silent
            .extend(marks.contains('-').then(|| (id, minute * marks.matches('-').count() as u32)));
        members.labels.extend(
            marks.contains('z').then(|| (id, Labels { zone: "z".into(), ..Labels::default() })),
        );
        members.rows.push(Row { member, incarnation: Some(1) });
    }
    (members, seen)
}

fn asked(who: &str) -> JoinAsked {
    let peer_urls = vec![format!("HTTP://{}:1", &who[1..2])];
    JoinAsked {
        id: 9,
        name: who[..1].into(),
        peer_urls,
        zone: who[2..].into(),
        ..Default::default()
    }
}

/// `joiner` gives the name, host and zone of the joining member.
#[track_caller]
fn check(words: &str, who: &str, expected: &str) {
    let (members, seen) = cluster(words);
    let step = format!("{:?}", next(&asked(who), &members, &seen));
    assert!(step.contains(expected), "{step}");
}

#[test]
fn a_member_that_was_wiped_takes_its_own_place() {
    check("1aa 2bb 3cc-", "cc", "Remove(MemberId(3))");
    check("1aa 2bb", "cc", "Add");
    check("1aa 2bb 9ccl~", "cc", "catching up");
    check("1aa 2bb 9ccl", "cc", "Promote");
    check("1aa 2bb 9cc", "cc", "Done");
    check("1aa 2bb 8ccl-", "cc", "Remove(MemberId(8))");
}

#[test]
fn one_at_another_address_is_in_step_before_its_namesake_goes() {
    check("1aa 2bb 3cc-", "cd", "Add");
    check("1aa 2bb 3cc- 9cdl~", "cd", "catching up");
    check("1aa 2bb 3cc- 9cdl", "cd", "Remove(MemberId(3))");
    check("1aa 2bb 3cc 9cdl", "cd", "is still active");
}

#[test]
fn one_of_a_new_name_takes_a_place_in_its_zone_only_after_the_set_time() {
    check("1aa 2bb 3cc-z 9ddl", "ddz", "not yet for --join-replace-after");
    check("1aa 2bb 3cc--z 9ddl", "ddz", "Remove(MemberId(3))");
    check("1aa 2bb 3cc-- 9ddl", "ddz", "Promote");
    check("1aa 2bb 3ccz 9ddl", "ddz", "Promote");
}

#[test]
fn nobody_goes_who_runs_or_whom_the_quorum_needs_and_never_two_at_once() {
    check("1aa 2bb 3cc", "cc", "is still active");
    check("1aa 2bb 3cc-", "bc", "the name of one member and the peer URL of another");
    check("1aa 2bb- 3cc-", "cc", "no quorum");
    check("1aa 2bb 3cc 4dd- 8eel", "dd", "e is joining");
    let (members, seen) = cluster("1aa 2bb 3cc-");
    let step = next(&asked("cc"), &members, &Seen { may_replace: false, ..seen });
    assert_eq!(step, Step::Wait(TOO_SOON.to_owned()));
}

#[test]
fn a_damaged_member_leaves_only_a_cluster_that_is_whole_without_it() {
    let may = |words| {
        let (members, seen) = cluster(words);
        may_leave(MemberId(1), &members, &seen).is_ok()
    };
    assert_eq!(["1aa 2bb 3cc", "1aal 2bb"].map(may), [true; 2]);
    assert_eq!(["1aa 2bb", "1aa 2bb 3cc 4dd 5ee-", "1aa 2bb 3cc 4ddl"].map(may), [false; 3]);
}

#[test]
fn only_a_silent_learner_that_joined_by_itself_is_removed_and_passed() {
    let with_learner = |word: &str, has_joined: bool| {
        let (mut members, seen) = cluster(&format!("1aa 2bb 3cc {word}"));
        members.rows[3].incarnation.take_if(|_| has_joined);
        (dead_learner(&members, &seen), alone(&members, &seen, &[]).is_ok())
    };
    assert_eq!(with_learner("4ddl-", true), (None, false));
    assert_eq!(with_learner("4ddl--", true), (Some(MemberId(4)), false));
    assert_eq!(with_learner("4ddl----------", true), (Some(MemberId(4)), true));
    assert_eq!(with_learner("4ddl----------", false), (None, false));
    assert_eq!(with_learner("4dd----------", true), (None, true));
}
