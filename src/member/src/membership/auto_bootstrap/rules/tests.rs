//! Tests of the bootstrap rules. The deciding member is always `a`.

use super::*;

fn url(name: &str) -> PeerUrl {
    format!("http://{name}:1").parse().unwrap()
}

fn offer(name: &str) -> Offer {
    Offer {
        name: name.to_owned(),
        peer_urls: vec![url(name).to_string()],
        role: Role::Voter.into(),
        id: name.as_bytes()[0].into(),
        nonce: 0,
        members: "list".to_owned(),
        source: DataSource::Empty,
    }
}

fn empty(offer: Offer) -> Option<PeerState> {
    Some(PeerState::Empty { offer, view: None })
}

fn running(cluster: u64, ids: &[u64], is_bootstrapping: bool) -> Option<PeerState> {
    let members = ids.iter().map(|id| Member { id: *id, ..Member::default() }).collect();
    Some(PeerState::Running { cluster, members, is_bootstrapping })
}

/// `None` is a member that does not respond.
fn answers(b: Option<PeerState>, c: Option<PeerState>) -> Vec<Answer> {
    let answer = |(name, state): (&str, Option<PeerState>)| Answer {
        name: name.to_owned(),
        state: state.map(|state| (url(name), state)).ok_or("timed out".to_owned()),
    };
    [("a", empty(offer("a"))), ("b", b), ("c", c)].map(answer).into()
}

#[track_caller]
fn check_waits(b: Option<PeerState>, c: Option<PeerState>, expected: &str) {
    match decide(&offer("a"), &answers(b, c)) {
        Decision::Wait(reason) => assert!(reason.contains(expected), "{reason}"),
        other => panic!("{other:?}"),
    }
}

#[test]
fn bootstraps_only_if_all_are_empty() {
    let b = || empty(offer("b"));
    let all = decide(&offer("a"), &answers(b(), empty(offer("c"))));
    assert_eq!(all, Decision::AllEmpty(["a", "b", "c"].map(offer).into()));
    check_waits(b(), None, "c does not respond (timed out)");
    check_waits(b(), Some(PeerState::Removed), "c still has the data");
    check_waits(b(), b(), "http://c:1 is listed for c, but b responds there");
    let moved = Offer { peer_urls: vec!["http://x:1".to_owned()], ..offer("c") };
    check_waits(b(), empty(moved), "c is listed at http://c:1, but advertises http://x:1");
    let stale = Offer { members: "other".to_owned(), ..offer("c") };
    check_waits(b(), empty(stale), "c has a different list");
    let unlisted = decide(&offer("x"), &answers(b(), empty(offer("c"))));
    assert!(matches!(unlisted, Decision::Wait(reason) if reason.starts_with("x is not listed")));
}

#[test]
fn joins_one_running_cluster() {
    let decide = |b, c| decide(&offer("a"), &answers(b, c));
    assert_eq!(decide(None, running(7, &[1], false)), Decision::Join(vec![url("c")]));
    let mixed_releases = decide(running(0, &[], false), running(7, &[1], false));
    assert_eq!(mixed_releases, Decision::Join(vec![url("b"), url("c")]));
    check_waits(running(8, &[2], false), running(7, &[1], false), "different clusters: 7 and 8");
    let (cluster, member) = (ClusterId(7), MemberId(offer("a").id));
    for (is_bootstrapping, count) in [(true, 2), (false, 0)] {
        let decision = decide(None, running(7, &[1, member.0], is_bootstrapping));
        let Decision::Start(identity, initial) = decision else { panic!("{decision:?}") };
        assert_eq!((identity, initial.len()), (Identity { cluster, member }, count));
    }
}

#[test]
fn agreement_needs_the_same_view_everywhere() {
    let plan = |nonce| {
        let offers = [offer("a"), offer("b"), Offer { nonce, ..offer("c") }];
        NewCluster::plan(&offers).unwrap().unwrap()
    };
    let mut answers = answers(empty(offer("b")), empty(offer("c")));
    for i in 0..3 {
        assert!(!is_agreed(&plan(1), &answers));
        let Ok((_, PeerState::Empty { view, .. })) = &mut answers[i].state else { panic!() };
        *view = Some(plan(1).view);
    }
    assert!(is_agreed(&plan(1), &answers) && !is_agreed(&plan(2), &answers));
}

#[test]
fn members_must_agree_on_the_data() {
    let backup = |name: &str| DataSource::Backup(name.to_owned());
    let blocked = || DataSource::Blocked("why".to_owned());
    let plan = |a, (role, b): (Role, DataSource)| {
        let offers = [
            Offer { source: a, ..offer("a") },
            Offer { role: role.into(), source: b, ..offer("b") },
        ];
        NewCluster::plan(&offers).map(|plan| plan.map(|p| (p.members.len(), p.is_restored)))
    };
    assert_eq!(plan(DataSource::Empty, (Role::Voter, DataSource::Unknown)), Ok(None));
    assert_eq!(plan(DataSource::Empty, (Role::Read, DataSource::Empty)), Ok(Some((1, false))));
    assert_eq!(plan(backup("x"), (Role::Voter, backup("x"))), Ok(Some((2, true))));
    assert_eq!(plan(backup("x"), (Role::Witness, blocked())), Ok(Some((2, true))));
    assert_eq!(plan(DataSource::Empty, (Role::Witness, blocked())), Err("b waits: why".to_owned()));
    for other in [DataSource::Empty, backup("y")] {
        assert!(plan(backup("x"), (Role::Voter, other)).unwrap_err().contains("different data"));
    }
    let witness = Offer { role: Role::Witness.into(), ..offer("a") };
    assert!(NewCluster::plan(&[witness]).unwrap_err().contains("no listed member"));
}
