//! Tracks pending proposals, and decides when a lost proposal is safe to retry.
//!
//! After a lost connection or a leader change, a proposal may be lost, in the log, or still in
//! transit. Retrying it immediately could apply it twice. Instead, [`PendingProposals`] tags each
//! attempt with a [`SendEpoch`], the ordered triple (term, leader, connection epoch). Applying an
//! entry of one send epoch *seals* all lower ones: their unapplied proposals will never be applied.
//!
//! For example, on a follower while member 2 leads term 3:
//!
//! ```text
//! event                       pending            sealed   outcome
//! send A and B                A(3,2,0) B(3,2,0)  (3,2,0)
//! connection lost             A(3,2,0) B(3,2,0)  (3,2,0)  (only A reached the leader)
//! apply A                     B(3,2,0)           (3,2,0)  A: Applied
//! send no-op probe P          B(3,2,0) P(3,2,1)  (3,2,0)
//! apply P                                        (3,2,1)  B: NotProposed
//! retry B; member 2 crashes   B(3,2,1)           (3,2,1)
//! apply entry of new leader 3                    (4,3,0)  B: NotProposed
//! retry B                     B(4,3,1)           (4,3,0)
//! apply B                                        (4,3,1)  B: Applied
//! ```
//!
//! Invariants:
//!
//! 1. A reply comes only from applying the entry locally, so a client can read its own write from
//!    this member.
//! 2. A proposal is appended only by the leader and in the term that it was sent to, and (term,
//!    leader) never decreases along the log.
//! 3. Once a leader has seen a connection epoch, it rejects proposals of older connection epochs
//!    from the same process (`epoch_fence.rs`).
//! 4. A proposal is retried only if it was never sent, the leader rejected it, or its send epoch is
//!    sealed. By 2 and 3, it is therefore applied at most once.
//! 5. A snapshot can hide that a proposal was applied. If one was installed after the proposal was
//!    sent, sealing reports `Unknown` and there is no retry. To keep this rare, the leader rejects
//!    proposals from a member that needs a snapshot.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
};

use tokio::sync::oneshot;

use orrery_proto::command::Command;
use orrery_raft::{EntryType, Outcome};
use orrery_state_machine::ApplyResult;
use orrery_types::{LogId, MemberId};

/// The outcome of one attempt to propose a command.
#[derive(Debug)]
pub enum ProposalOutcome {
    /// Applied locally. Boxed to keep the enum small and cheap to move.
    Applied(Box<ApplyResult>),
    /// Will never be applied, so a retry is safe.
    NotProposed,
    /// Rejected by an overloaded leader.
    Overloaded,
    /// A snapshot may include it, or the member has stopped.
    Unknown,
}

/// The reason a proposal's outcome is not yet known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UncertainReason {
    LeaderDeposed,
    ConnectionLost,
}

/// The leader and connection epoch that a proposal was sent with. Later epochs compare greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SendEpoch {
    pub(crate) term: u64,
    pub(crate) leader: u64,
    pub(crate) conn_epoch: u64,
}

/// The unresolved proposals of this process. Cheap to clone.
#[derive(Clone)]
pub struct PendingProposals(Arc<Inner>);

struct Inner {
    member: MemberId,
    epoch: u64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    last_id: u64,
    /// Bounded by the proposer's admission control. An ordered map keeps the wake-up order
    /// deterministic in simulation.
    entries: BTreeMap<u64, Entry>,
    /// The connection epoch for new proposals.
    conn_epoch: u64,
    /// Unapplied proposals of a lower send epoch will never be applied.
    sealed: SendEpoch,
}

struct Entry {
    tx: oneshot::Sender<ProposalOutcome>,
    /// `None` until sent.
    sent: Option<SendEpoch>,
    uncertain: Option<UncertainReason>,
    /// A snapshot was installed after the proposal was sent, and may include it.
    maybe_in_snapshot: bool,
}

impl PendingProposals {
    /// `epoch` is the process epoch, which must be unique to each start of this member.
    pub fn new(member: MemberId, epoch: u64) -> Self {
        Self(Arc::new(Inner { member, epoch, state: Mutex::default() }))
    }

    pub fn epoch(&self) -> u64 {
        self.0.epoch
    }

    /// Stamps `command` with its origin and a new proposal id, and returns the id.
    pub(crate) fn stamp(&self, command: &mut Command) -> u64 {
        let mut state = self.lock();
        state.last_id += 1;
        command.proposal = state.last_id;
        command.proposer = self.0.member.0;
        command.proposer_epoch = self.0.epoch;
        state.last_id
    }

    /// Registers a stamped proposal. Dropping the returned waiter unregisters it.
    pub(crate) fn register(&self, proposal: u64) -> Waiter {
        let (tx, rx) = oneshot::channel();
        let entry = Entry { tx, sent: None, uncertain: None, maybe_in_snapshot: false };
        self.lock().entries.insert(proposal, entry);
        Waiter { pending: self.clone(), proposal, rx }
    }

    /// Records that proposals `ids` are being sent to `leader` in `term`. Returns `None` if a
    /// later leader is already known, in which case they must not be sent.
    pub(crate) fn mark_sent(&self, ids: &[u64], term: u64, leader: MemberId) -> Option<SendEpoch> {
        let mut state = self.lock();
        let sent = SendEpoch { term, leader: leader.0, conn_epoch: state.conn_epoch };
        if sent < state.sealed {
            return None;
        }
        for id in ids {
            if let Some(entry) = state.entries.get_mut(id) {
                debug_assert_eq!(entry.sent, None, "invariant 4: an attempt is sent once");
                entry.sent = Some(sent);
            }
        }
        Some(sent)
    }

    /// Records why the outcome of proposals `ids` is uncertain.
    pub(crate) fn uncertain(&self, ids: impl IntoIterator<Item = u64>, reason: UncertainReason) {
        let mut state = self.lock();
        for id in ids {
            if let Some(entry) = state.entries.get_mut(&id) {
                entry.uncertain = Some(reason);
            }
        }
    }

    /// Starts a new connection epoch after the loss of `conn_epoch`. Returns `false` if a newer one
    /// has already started.
    pub(crate) fn advance_conn_epoch(&self, conn_epoch: u64) -> bool {
        let mut state = self.lock();
        let is_current = state.conn_epoch == conn_epoch;
        if is_current {
            state.conn_epoch += 1;
        }
        is_current
    }

    /// Returns whether any pending proposal belongs to an older connection epoch.
    pub(crate) fn has_uncertain(&self) -> bool {
        let state = self.lock();
        let is_older = |sent: SendEpoch| sent.conn_epoch < state.conn_epoch;
        state.entries.values().any(|entry| entry.sent.is_some_and(is_older))
    }

    /// Resolves a proposal that is still pending in send epoch `sent`. A late response from a
    /// former leader is ignored if the proposal has been resent since.
    pub fn resolve(&self, proposal: u64, sent: Option<SendEpoch>, outcome: ProposalOutcome) {
        let mut state = self.lock();
        if state.entries.get(&proposal).is_none_or(|entry| entry.sent != sent) {
            return;
        }
        let entry = state.entries.remove(&proposal);
        drop(state);
        if let Some(entry) = entry {
            // The caller may have cancelled.
            let _ = entry.tx.send(outcome);
        }
    }

    /// Delivers the replies of applied commands that this process proposed, then seals the send
    /// epochs that these entries supersede.
    pub fn on_applied(&self, outcomes: Vec<Outcome>) {
        let mut upto = SendEpoch::default();
        for outcome in outcomes {
            let LogId { term, node, .. } = outcome.id;
            let mut sent = SendEpoch { term, leader: node, conn_epoch: 0 };
            if let EntryType::Command(origin) = outcome.kind
                && origin.proposer == self.0.member
                && origin.epoch == self.0.epoch
            {
                let entry = self.lock().entries.remove(&origin.proposal);
                if let Some(entry) = entry {
                    sent.conn_epoch = entry.sent.map_or(0, |sent| sent.conn_epoch);
                    debug_assert!(
                        entry.sent.is_none_or(|attempt| attempt == sent),
                        "invariants 2 and 4: sent in {:?}, but appended in {sent:?}",
                        entry.sent
                    );
                    debug_assert!(
                        entry.sent.is_none() || sent >= upto,
                        "invariant 3: an entry of {sent:?} follows one of {upto:?}"
                    );
                    let _ = entry.tx.send(ProposalOutcome::Applied(Box::new(outcome.applied)));
                }
            }
            upto = upto.max(sent);
        }
        self.seal(upto);
    }

    /// Resolves all proposals sent before `upto`, which can no longer be applied.
    fn seal(&self, upto: SendEpoch) {
        let mut state = self.lock();
        if upto <= state.sealed {
            return;
        }
        state.sealed = upto;
        let is_lost = |_: &u64, entry: &mut Entry| entry.sent.is_some_and(|sent| sent < upto);
        let lost: Vec<Entry> =
            state.entries.extract_if(.., is_lost).map(|(_, entry)| entry).collect();
        drop(state);
        for entry in lost {
            let outcome = if entry.maybe_in_snapshot {
                ProposalOutcome::Unknown
            } else {
                ProposalOutcome::NotProposed
            };
            let _ = entry.tx.send(outcome);
        }
    }

    /// Records that a snapshot was installed. Proposals stay pending, because they may still be
    /// rejected or be applied after the snapshot.
    pub fn on_snapshot(&self) {
        for entry in self.lock().entries.values_mut() {
            entry.maybe_in_snapshot |= entry.sent.is_some();
        }
    }

    /// Resolves every pending proposal as [`ProposalOutcome::Unknown`].
    pub fn abort_all(&self) {
        let entries = std::mem::take(&mut self.lock().entries);
        for entry in entries.into_values() {
            let _ = entry.tx.send(ProposalOutcome::Unknown);
        }
    }

    /// Returns the id of the proposal that has waited longest.
    pub fn oldest(&self) -> Option<u64> {
        self.lock().entries.keys().next().copied()
    }

    pub(crate) fn len(&self) -> usize {
        self.lock().entries.len()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().expect("lock poisoned")
    }
}

/// Receives the outcome of one proposal.
pub(crate) struct Waiter {
    pending: PendingProposals,
    proposal: u64,
    rx: oneshot::Receiver<ProposalOutcome>,
}

impl Waiter {
    pub(crate) async fn outcome(&mut self) -> ProposalOutcome {
        (&mut self.rx).await.unwrap_or(ProposalOutcome::Unknown)
    }

    /// Returns the failure, if any, that is delaying the outcome.
    pub(crate) fn uncertain_reason(&self) -> Option<UncertainReason> {
        self.pending.lock().entries.get(&self.proposal)?.uncertain
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.pending.lock().entries.remove(&self.proposal);
    }
}

#[cfg(test)]
mod tests;
