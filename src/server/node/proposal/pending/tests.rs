//! Tests of proposal resolution and retry safety.

use futures::FutureExt;

use super::*;
use crate::{raft::Origin, state_machine::Reply};
use base::types::Revision;

const OWN: MemberId = MemberId(1);
const EPOCH: u64 = 7;

fn replies() -> Replies {
    Replies::new(OWN, EPOCH)
}

fn propose(replies: &Replies) -> (u64, Waiter) {
    let proposal = replies.stamp(&mut Command::default());
    (proposal, replies.wait(proposal))
}

/// Builds an entry of leader `node` in `term`: a local proposal, or blank if `None`.
fn entry(term: u64, node: u64, proposal: Option<u64>) -> Outcome {
    let origin = |proposal| Origin { proposer: OWN, epoch: EPOCH, proposal };
    Outcome {
        id: LogId { term, node, index: 1 },
        content: proposal.map_or(Content::Blank, |it| Content::Command(origin(it))),
        applied: Applied {
            work: Vec::new(),
            reply: Ok(Reply::Done),
            revision: Revision::from_wire(1).unwrap(),
            events: Vec::new(),
            leases: Vec::new(),
            members_changed: false,
            alarms_changed: false,
            connections_changed: false,
            auth: Vec::new(),
        },
    }
}

#[track_caller]
fn is_lost(waiter: &mut Waiter) {
    assert!(matches!(waiter.fate().now_or_never(), Some(Fate::NotProposed)));
}

#[track_caller]
fn waits(waiter: &mut Waiter) {
    assert!(waiter.fate().now_or_never().is_none());
}

#[test]
fn a_dropped_wait_is_forgotten() {
    let replies = replies();
    let mut command = Command::default();
    let proposal = replies.stamp(&mut command);
    assert_eq!((command.proposal, command.proposer, command.proposer_epoch), (proposal, 1, 7));
    drop(replies.wait(proposal));
    assert_eq!(replies.len(), 0);
}

#[test]
fn each_wait_gets_its_own_fate() {
    let replies = replies();
    let ((_, mut first), (two, mut second)) = (propose(&replies), propose(&replies));
    replies.settle(two, None, Fate::NotProposed);
    replies.forget_all();
    is_lost(&mut second);
    assert!(matches!(first.fate().now_or_never(), Some(Fate::Unknown)));
}

#[test]
fn an_entry_of_a_later_leader_shows_what_was_lost_with_the_one_before() {
    let replies = replies();
    let ((one, mut first), (two, mut second)) = (propose(&replies), propose(&replies));
    let sent = replies.send(&[one, two], 3, MemberId(2)).unwrap();
    assert_eq!(sent, Sent { term: 3, leader: 2, way: 0 });
    replies.applied(vec![entry(3, 2, None)]);
    waits(&mut first);
    replies.applied(vec![entry(3, 2, Some(one)), entry(3, 3, None)]);
    assert!(matches!(first.fate().now_or_never(), Some(Fate::Applied(_))));
    is_lost(&mut second);
    let (three, mut third) = propose(&replies);
    assert_eq!(replies.send(&[three], 3, MemberId(2)), None);
    replies.send(&[three], 3, MemberId(3)).unwrap();
    // A late rejection from the former leader is ignored.
    replies.settle(three, Some(sent), Fate::NotProposed);
    waits(&mut third);
}

#[test]
fn what_was_sent_by_a_lost_way_is_lost_once_a_newer_way_is_in_the_log() {
    let replies = replies();
    let (one, mut first) = propose(&replies);
    let Sent { way, .. } = replies.send(&[one], 3, MemberId(2)).unwrap();
    replies.doubt([one], Doubt::ConnectionLost);
    assert_eq!(first.doubt(), Some(Doubt::ConnectionLost));
    assert!(!replies.are_in_doubt());
    assert!(replies.lose(way) && !replies.lose(way));
    assert!(replies.are_in_doubt());
    let (two, mut second) = propose(&replies);
    assert_eq!(replies.send(&[two], 3, MemberId(2)).unwrap().way, way + 1);
    waits(&mut first);
    replies.applied(vec![entry(3, 2, Some(two))]);
    assert!(matches!(second.fate().now_or_never(), Some(Fate::Applied(_))));
    is_lost(&mut first);
    assert!(!replies.are_in_doubt());
}

#[test]
fn with_a_leader_of_an_older_release_nothing_is_known_to_be_lost() {
    let replies = replies();
    let (_, mut first) = propose(&replies);
    replies.applied(vec![entry(9, 9, None)]);
    waits(&mut first);
}

#[test]
fn what_a_snapshot_may_have_hidden_is_proposed_again_only_if_the_leader_refused_it() {
    let replies = replies();
    let [(one, mut hidden), (two, mut refused), (three, mut later), (four, mut unsent)] =
        [(); 4].map(|()| propose(&replies));
    let sent = replies.send(&[one, two, three], 3, MemberId(2));
    replies.replaced();
    replies.send(&[four], 3, MemberId(2)).unwrap();
    waits(&mut hidden);
    replies.settle(two, sent, Fate::NotProposed);
    is_lost(&mut refused);
    replies.applied(vec![entry(3, 2, Some(three)), entry(4, 3, None)]);
    assert!(matches!(later.fate().now_or_never(), Some(Fate::Applied(_))));
    assert!(matches!(hidden.fate().now_or_never(), Some(Fate::Unknown)));
    is_lost(&mut unsent);
}
