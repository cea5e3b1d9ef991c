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
//!    from the same process (`leader/ways.rs`).
//! 4. A proposal is retried only if it was never sent, the leader rejected it, or its send epoch is
//!    sealed. By 2 and 3, it is therefore applied at most once.
//! 5. A snapshot can hide that a proposal was applied. If one was installed after the proposal was
//!    sent, sealing reports `Unknown` and there is no retry. To keep this rare, the leader rejects
//!    proposals from a member that needs a snapshot.
//! 6. Leaders of older releases do not guarantee 2 and 3. Proposals sent to them have no send epoch
//!    and are never sealed.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
};

use tokio::sync::oneshot;

use crate::{
    raft::{Content, Outcome},
    state_machine::Applied,
};
use base::{
    proto::command::Command,
    types::{LogId, MemberId},
};

/// The outcome of one attempt to propose a command.
#[derive(Debug)]
pub(crate) enum Fate {
    /// Applied locally. Boxed to keep the enum small and cheap to move.
    Applied(Box<Applied>),
    /// Will never be applied, so a retry is safe.
    NotProposed,
    /// Rejected by an overloaded leader.
    Overloaded,
    /// Appended by a deposed leader of an older release, or possibly covered by a snapshot.
    Unknown,
    /// Sent to a leader of an older release over a connection that was then lost.
    ConnectionLost,
}

/// The reason a proposal's outcome is not yet known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Doubt {
    LeaderDeposed,
    ConnectionLost,
}

/// The leader and connection epoch that a proposal was sent with. Later epochs compare greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Sent {
    pub(crate) term: u64,
    pub(crate) leader: u64,
    pub(crate) way: u64,
}

/// The unresolved proposals of this process. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Replies(Arc<Shared>);

struct Shared {
    member: MemberId,
    epoch: u64,
    pending: Mutex<Pending>,
}

#[derive(Default)]
struct Pending {
    last: u64,
    /// Bounded by the proposer's admission control. An ordered map keeps the wake-up order
    /// deterministic in simulation.
    waiting: BTreeMap<u64, Waiting>,
    /// The connection epoch for new proposals.
    way: u64,
    /// Unapplied proposals of a lower send epoch will never be applied.
    sealed: Sent,
}

struct Waiting {
    caller: oneshot::Sender<Fate>,
    /// `None` until sent, or if the leader's release does not fence connection epochs.
    sent: Option<Sent>,
    doubt: Option<Doubt>,
    /// A snapshot was installed after the proposal was sent, and may include it.
    may_be_hidden: bool,
}

impl Replies {
    /// `epoch` is the process epoch, which must be unique to each start of this member.
    pub(crate) fn new(member: MemberId, epoch: u64) -> Replies {
        Replies(Arc::new(Shared { member, epoch, pending: Mutex::default() }))
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.0.epoch
    }

    /// Stamps `command` with its origin and a new proposal id, and returns the id.
    pub(crate) fn stamp(&self, command: &mut Command) -> u64 {
        let mut pending = self.lock();
        pending.last += 1;
        command.proposal = pending.last;
        command.proposer = self.0.member.0;
        command.proposer_epoch = self.0.epoch;
        pending.last
    }

    /// Registers a stamped proposal. Dropping the returned waiter unregisters it.
    pub(crate) fn wait(&self, proposal: u64) -> Waiter {
        let (caller, fate) = oneshot::channel();
        let waiting = Waiting { caller, sent: None, doubt: None, may_be_hidden: false };
        self.lock().waiting.insert(proposal, waiting);
        Waiter { replies: self.clone(), proposal, fate }
    }

    /// Records that `proposals` are being sent to `leader` in `term`. Returns `None` if a later
    /// leader is already known, in which case they must not be sent.
    pub(crate) fn send(&self, proposals: &[u64], term: u64, leader: MemberId) -> Option<Sent> {
        let mut pending = self.lock();
        let sent = Sent { term, leader: leader.0, way: pending.way };
        if sent < pending.sealed {
            return None;
        }
        for proposal in proposals {
            if let Some(waiting) = pending.waiting.get_mut(proposal) {
                waiting.sent = Some(sent);
            }
        }
        Some(sent)
    }

    /// Records why the outcome of `proposals` is uncertain.
    pub(crate) fn doubt(&self, proposals: impl IntoIterator<Item = u64>, doubt: Doubt) {
        let mut pending = self.lock();
        for proposal in proposals {
            if let Some(waiting) = pending.waiting.get_mut(&proposal) {
                waiting.doubt = Some(doubt);
            }
        }
    }

    /// Starts a new connection epoch after the loss of `conn_epoch`. Returns `false` if a newer one
    /// has already started.
    pub(crate) fn lose(&self, way: u64) -> bool {
        let mut pending = self.lock();
        let is_news = pending.way == way;
        pending.way += u64::from(is_news);
        is_news
    }

    /// Returns whether any pending proposal belongs to an older connection epoch.
    pub(crate) fn are_in_doubt(&self) -> bool {
        let pending = self.lock();
        pending.waiting.values().any(|it| it.sent.is_some_and(|sent| sent.way < pending.way))
    }

    /// Resolves a proposal that is still pending in send epoch `sent`. A late response from a
    /// former leader is ignored if the proposal has been resent since.
    pub(crate) fn settle(&self, proposal: u64, sent: Option<Sent>, fate: Fate) {
        let mut pending = self.lock();
        if pending.waiting.get(&proposal).is_none_or(|waiting| waiting.sent != sent) {
            return;
        }
        let waiting = pending.waiting.remove(&proposal);
        drop(pending);
        if let Some(waiting) = waiting {
            // The caller may have cancelled.
            let _ = waiting.caller.send(fate);
        }
    }

    /// Delivers the replies of applied commands that this process proposed, then seals the send
    /// epochs that these entries supersede.
    pub(crate) fn applied(&self, outcomes: Vec<Outcome>) {
        let mut upto = Sent::default();
        for outcome in outcomes {
            let LogId { term, node, .. } = outcome.id;
            let mut sent = Sent { term, leader: node, way: 0 };
            if let Content::Command(origin) = outcome.content
                && origin.proposer == self.0.member
                && origin.epoch == self.0.epoch
            {
                let waiting = self.lock().waiting.remove(&origin.proposal);
                if let Some(waiting) = waiting {
                    sent.way = waiting.sent.map_or(0, |sent| sent.way);
                    let _ = waiting.caller.send(Fate::Applied(Box::new(outcome.applied)));
                }
            }
            upto = upto.max(sent);
        }
        self.seal(upto);
    }

    /// Resolves all proposals sent before `upto`, which can no longer be applied.
    fn seal(&self, upto: Sent) {
        let mut pending = self.lock();
        if upto <= pending.sealed {
            return;
        }
        pending.sealed = upto;
        let is_lost = |_: &u64, waiting: &mut Waiting| waiting.sent.is_some_and(|it| it < upto);
        let lost: Vec<Waiting> =
            pending.waiting.extract_if(.., is_lost).map(|(_, waiting)| waiting).collect();
        drop(pending);
        for waiting in lost {
            let fate = if waiting.may_be_hidden { Fate::Unknown } else { Fate::NotProposed };
            let _ = waiting.caller.send(fate);
        }
    }

    /// Records that a snapshot was installed. Proposals stay pending, because they may still be
    /// rejected or be applied after the snapshot.
    pub(crate) fn replaced(&self) {
        for waiting in self.lock().waiting.values_mut() {
            waiting.may_be_hidden |= waiting.sent.is_some();
        }
    }

    /// Resolves every pending proposal as [`ProposalOutcome::Unknown`].
    pub(crate) fn forget_all(&self) {
        let waiting = std::mem::take(&mut self.lock().waiting);
        for waiting in waiting.into_values() {
            let _ = waiting.caller.send(Fate::Unknown);
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.lock().waiting.len()
    }

    fn lock(&self) -> MutexGuard<'_, Pending> {
        self.0.pending.lock().expect("lock poisoned")
    }
}

/// Receives the outcome of one proposal.
pub(crate) struct Waiter {
    replies: Replies,
    proposal: u64,
    fate: oneshot::Receiver<Fate>,
}

impl Waiter {
    pub(crate) async fn fate(&mut self) -> Fate {
        (&mut self.fate).await.unwrap_or(Fate::Unknown)
    }

    /// Returns the failure, if any, that is delaying the outcome.
    pub(crate) fn doubt(&self) -> Option<Doubt> {
        self.replies.lock().waiting.get(&self.proposal)?.doubt
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.replies.lock().waiting.remove(&self.proposal);
    }
}

#[cfg(test)]
mod tests;
