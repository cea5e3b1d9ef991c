//! The callers that wait for proposals. A reply comes from applying the entry on this very member,
//! so a client that has its answer finds its own write here.
//!
//! A proposal whose way to the leader has ended badly may still be in the log, or on its way there.
//! It can't turn up any more once an entry has been applied that a later leader has written, since
//! leaders never go back in the log; or one that this process has sent to the same leader by a
//! newer way, since the leader refuses older ones from then on (`leader/ways.rs`). From there on it
//! is safe to propose it again, unless a snapshot has hidden some entries meanwhile. To make that
//! rare, the leader refuses the proposals of a member that needs one.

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

/// What became of a proposal.
#[derive(Debug)]
pub(crate) enum Fate {
    /// Applied here; boxed because the other fates are small and replies are moved about.
    Applied(Box<Applied>),
    /// It is in no log, and will be in none: proposing it again is safe.
    NotProposed,
    /// The leader refused it, because it has too much to do.
    Overloaded,
    /// It entered the log of a leader of an older release that was deposed, or a snapshot may
    /// have covered its place.
    Unknown,
    /// The connection over which it went to a leader of an older release is gone.
    ConnectionLost,
}

/// Why it is not known, for now, what became of a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Doubt {
    LeaderDeposed,
    ConnectionLost,
}

/// To which leader a proposal was sent, and by which way. Later ones are greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Sent {
    pub(crate) term: u64,
    pub(crate) leader: u64,
    pub(crate) way: u64,
}

/// The proposals of this process that have no answer yet. Clones share them.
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
    /// Bounded by the admission control of the proposer. Ordered, so that callers are woken in the
    /// same order in every run of a simulation.
    waiting: BTreeMap<u64, Waiting>,
    /// The way that proposals take now.
    way: u64,
    /// What was sent before this and has not been applied never will be.
    sealed: Sent,
}

struct Waiting {
    caller: oneshot::Sender<Fate>,
    /// `None` before it is sent, and if the leader is of a release that does not keep ways apart.
    sent: Option<Sent>,
    doubt: Option<Doubt>,
    /// A snapshot has been installed since it was sent: it may have been applied unseen.
    may_be_hidden: bool,
}

impl Replies {
    /// `epoch` must differ from that of every other start of this member.
    pub(crate) fn new(member: MemberId, epoch: u64) -> Replies {
        Replies(Arc::new(Shared { member, epoch, pending: Mutex::default() }))
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.0.epoch
    }

    /// Gives the command the id of a new proposal.
    pub(crate) fn stamp(&self, command: &mut Command) -> u64 {
        let mut pending = self.lock();
        pending.last += 1;
        command.proposal = pending.last;
        command.proposer = self.0.member.0;
        command.proposer_epoch = self.0.epoch;
        pending.last
    }

    /// Waits for the fate of a stamped proposal; forgets it when dropped.
    pub(crate) fn wait(&self, proposal: u64) -> Waiter {
        let (caller, fate) = oneshot::channel();
        let waiting = Waiting { caller, sent: None, doubt: None, may_be_hidden: false };
        self.lock().waiting.insert(proposal, waiting);
        Waiter { replies: self.clone(), proposal, fate }
    }

    /// Notes that proposals are on their way to the leader of a term. `None` if a later leader is
    /// known already: they must not be sent.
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

    /// Notes that it is not known what became of proposals.
    pub(crate) fn doubt(&self, proposals: impl IntoIterator<Item = u64>, doubt: Doubt) {
        let mut pending = self.lock();
        for proposal in proposals {
            if let Some(waiting) = pending.waiting.get_mut(&proposal) {
                waiting.doubt = Some(doubt);
            }
        }
    }

    /// Has later proposals take a new way, since this one is lost. `false` if they do already.
    pub(crate) fn lose(&self, way: u64) -> bool {
        let mut pending = self.lock();
        let is_news = pending.way == way;
        pending.way += u64::from(is_news);
        is_news
    }

    /// Whether a caller waits for a proposal that was sent by an older way.
    pub(crate) fn are_in_doubt(&self) -> bool {
        let pending = self.lock();
        pending.waiting.values().any(|it| it.sent.is_some_and(|sent| sent.way < pending.way))
    }

    /// Answers the proposal, if its caller still waits and it has not been sent anew since: what a
    /// former leader says of it then means nothing.
    pub(crate) fn settle(&self, proposal: u64, sent: Option<Sent>, fate: Fate) {
        let mut pending = self.lock();
        if pending.waiting.get(&proposal).is_none_or(|waiting| waiting.sent != sent) {
            return;
        }
        let waiting = pending.waiting.remove(&proposal);
        drop(pending);
        if let Some(waiting) = waiting {
            // The caller may have given up meanwhile.
            let _ = waiting.caller.send(fate);
        }
    }

    /// Hands out the replies of applied commands that this process proposed, and tells callers
    /// whose proposals can't be applied any more.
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

    /// Nothing that was sent before `upto` can be applied any more.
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

    /// Notes that a snapshot has replaced the state. The waits go on: a proposal may still be
    /// refused, or be applied after the snapshot.
    pub(crate) fn replaced(&self) {
        for waiting in self.lock().waiting.values_mut() {
            waiting.may_be_hidden |= waiting.sent.is_some();
        }
    }

    /// Ends all waits: what became of the pending proposals will never be known here.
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
        self.0.pending.lock().expect("no code panics while it holds this lock")
    }
}

/// A wait for one proposal.
pub(crate) struct Waiter {
    replies: Replies,
    proposal: u64,
    fate: oneshot::Receiver<Fate>,
}

impl Waiter {
    pub(crate) async fn fate(&mut self) -> Fate {
        (&mut self.fate).await.unwrap_or(Fate::Unknown)
    }

    /// Why there is no fate yet, if something has gone wrong.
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
