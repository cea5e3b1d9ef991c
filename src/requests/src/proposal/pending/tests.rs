//! Tests of proposal resolution and retry safety.

use futures::FutureExt;

use super::*;
use orrery_raft::ProposalId;
use orrery_state_machine::Reply;
use orrery_types::Revision;

const LOCAL: MemberId = MemberId(1);
const EPOCH: u64 = 7;

fn pending() -> PendingProposals {
    PendingProposals::new(LOCAL, EPOCH)
}

fn propose(pending: &PendingProposals) -> (u64, Waiter) {
    let proposal = pending.stamp(&mut Command::default());
    (proposal, pending.register(proposal))
}

/// Builds an entry of leader `node` in `term`: a local proposal, or blank if `None`.
fn entry(term: u64, node: u64, proposal: Option<u64>) -> Outcome {
    let origin = |proposal| ProposalId { proposer: LOCAL, epoch: EPOCH, proposal };
    Outcome {
        id: LogId { term, node, index: 1 },
        kind: proposal.map_or(EntryType::Blank, |id| EntryType::Command(origin(id))),
        applied: ApplyResult {
            work: Vec::new(),
            reply: Ok(Reply::Done),
            revision: Revision::from_wire(1).unwrap(),
            events: Default::default(),
            leases: Vec::new(),
            members_changed: false,
            alarms_changed: false,
            connections_changed: false,
            auth: Vec::new(),
        },
    }
}

#[track_caller]
fn assert_lost(waiter: &mut Waiter) {
    assert!(matches!(waiter.outcome().now_or_never(), Some(ProposalOutcome::NotProposed)));
}

#[track_caller]
fn assert_pending(waiter: &mut Waiter) {
    assert!(waiter.outcome().now_or_never().is_none());
}

#[test]
fn dropping_waiter_unregisters_proposal() {
    let pending = pending();
    let mut command = Command::default();
    let proposal = pending.stamp(&mut command);
    assert_eq!((command.proposal, command.proposer, command.proposer_epoch), (proposal, 1, 7));
    drop(pending.register(proposal));
    assert_eq!(pending.len(), 0);
}

#[test]
fn each_waiter_gets_own_outcome() {
    let pending = pending();
    let ((_, mut first), (two, mut second)) = (propose(&pending), propose(&pending));
    pending.resolve(two, None, ProposalOutcome::NotProposed);
    pending.abort_all();
    assert_lost(&mut second);
    assert!(matches!(first.outcome().now_or_never(), Some(ProposalOutcome::Unknown)));
}

#[test]
fn later_leader_entry_seals_earlier_proposals() {
    let pending = pending();
    let ((one, mut first), (two, mut second)) = (propose(&pending), propose(&pending));
    let sent = pending.mark_sent(&[one, two], 3, MemberId(2)).unwrap();
    assert_eq!(sent, SendEpoch { term: 3, leader: 2, conn_epoch: 0 });
    pending.on_applied(vec![entry(3, 2, None)]);
    assert_pending(&mut first);
    pending.on_applied(vec![entry(3, 2, Some(one)), entry(3, 3, None)]);
    assert!(matches!(first.outcome().now_or_never(), Some(ProposalOutcome::Applied(_))));
    assert_lost(&mut second);
    let (three, mut third) = propose(&pending);
    assert_eq!(pending.mark_sent(&[three], 3, MemberId(2)), None);
    pending.mark_sent(&[three], 3, MemberId(3)).unwrap();
    // A late rejection from the former leader is ignored.
    pending.resolve(three, Some(sent), ProposalOutcome::NotProposed);
    assert_pending(&mut third);
}

#[test]
fn newer_connection_epoch_seals_older_proposals() {
    let pending = pending();
    let (one, mut first) = propose(&pending);
    let SendEpoch { conn_epoch, .. } = pending.mark_sent(&[one], 3, MemberId(2)).unwrap();
    pending.uncertain([one], UncertainReason::ConnectionLost);
    assert_eq!(first.uncertain_reason(), Some(UncertainReason::ConnectionLost));
    assert!(!pending.has_uncertain());
    assert!(pending.advance_conn_epoch(conn_epoch) && !pending.advance_conn_epoch(conn_epoch));
    assert!(pending.has_uncertain());
    let (two, mut second) = propose(&pending);
    assert_eq!(pending.mark_sent(&[two], 3, MemberId(2)).unwrap().conn_epoch, conn_epoch + 1);
    assert_pending(&mut first);
    pending.on_applied(vec![entry(3, 2, Some(two))]);
    assert!(matches!(second.outcome().now_or_never(), Some(ProposalOutcome::Applied(_))));
    assert_lost(&mut first);
    assert!(!pending.has_uncertain());
}

#[test]
fn retries_after_snapshot_only_if_rejected() {
    let pending = pending();
    let [(one, mut hidden), (two, mut rejected), (three, mut later), (four, mut unsent)] =
        [(); 4].map(|()| propose(&pending));
    let sent = pending.mark_sent(&[one, two, three], 3, MemberId(2));
    pending.on_snapshot();
    pending.mark_sent(&[four], 3, MemberId(2)).unwrap();
    assert_pending(&mut hidden);
    pending.resolve(two, sent, ProposalOutcome::NotProposed);
    assert_lost(&mut rejected);
    pending.on_applied(vec![entry(3, 2, Some(three)), entry(4, 3, None)]);
    assert!(matches!(later.outcome().now_or_never(), Some(ProposalOutcome::Applied(_))));
    assert!(matches!(hidden.outcome().now_or_never(), Some(ProposalOutcome::Unknown)));
    assert_lost(&mut unsent);
}
