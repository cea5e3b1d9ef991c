//! Asking the leader: this member itself, or another one over the urgent connection.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use crate::{
    node::{
        Error,
        peer_rpc::request::{self, Question},
    },
    raft::{Leadership, PeerError, Raft},
};
use base::{
    proto::peer::{reply, request::Request},
    sync::watch,
    types::MemberId,
};

/// How long to wait before looking for the leader again, when nothing announces a change.
const LEADER_RETRY: Duration = Duration::from_millis(20);

/// Why the leader gave no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AskError {
    /// There is no leader, or the asked member does not lead: nothing was done.
    #[error("no leader was asked")]
    NoLeader,
    /// The connection ended before an answer: the outcome is unknown.
    #[error("the connection to the leader was lost")]
    ConnectionLost,
    /// No answer in time: the outcome is unknown.
    #[error("the leader did not answer in time")]
    Timeout,
}

/// The way to the leader. Clones share it.
#[derive(Clone)]
pub(crate) struct Leader {
    raft: Raft,
    own: OwnAnswer,
}

/// What this member answers when it leads itself, and the question is its own.
pub(crate) type OwnAnswer =
    Arc<dyn Fn(MemberId, Request) -> BoxFuture<'static, reply::Reply> + Send + Sync>;

impl Leader {
    pub(crate) fn new(raft: Raft, own: OwnAnswer) -> Leader {
        Leader { raft, own }
    }

    pub(crate) fn now(&self) -> Option<MemberId> {
        self.raft.leadership().borrow().leader
    }

    /// The leader, with its term.
    pub(crate) fn leadership(&self) -> Leadership {
        *self.raft.leadership().borrow()
    }

    /// Whether this member leads.
    pub(crate) fn is_here(&self) -> bool {
        self.now() == Some(self.raft.id())
    }

    /// Index of the newest entry that this member has applied.
    pub(crate) fn applied_here(&self) -> u64 {
        self.raft.applied().index()
    }

    /// See [`Raft::with_elections`].
    pub(crate) fn with_elections(&self, time: Duration) -> Duration {
        self.raft.with_elections(time)
    }

    /// As [`Leader::ask`], for what may be asked again: gives up as soon as the leader has changed
    /// or is lost.
    pub(crate) async fn ask_while_it_leads<Q: Question>(
        &self,
        question: Q,
        timeout: Duration,
    ) -> Result<Q::Answer, AskError> {
        let mut leadership = self.raft.leadership();
        let asked = leadership.borrow_and_update().leader;
        tokio::select! {
            answer = self.ask(question, timeout) => answer,
            _ = leadership.wait_for(|now| now.leader != asked) => Err(AskError::NoLeader),
        }
    }

    /// Asks the current leader; a change of leader is the caller's to handle.
    pub(crate) async fn ask<Q: Question>(
        &self,
        question: Q,
        timeout: Duration,
    ) -> Result<Q::Answer, AskError> {
        self.ask_at(self.now().ok_or(AskError::NoLeader)?, question, timeout).await
    }

    /// Asks a member that led a moment ago.
    pub(crate) async fn ask_at<Q: Question>(
        &self,
        leader: MemberId,
        question: Q,
        timeout: Duration,
    ) -> Result<Q::Answer, AskError> {
        let request = question.into_request();
        let reply = if leader == self.raft.id() {
            let answer = (self.own)(leader, request);
            tokio::time::timeout(timeout, answer).await.map_err(|_| AskError::Timeout)?
        } else {
            match request::call(self.raft.peers(), leader, request, timeout).await {
                Ok(reply) => reply,
                Err(error) if request::is_unknown(&error) => {
                    return Q::unknown().ok_or(AskError::NoLeader);
                }
                Err(error) => return Err(ask_error(error)),
            }
        };
        match reply {
            reply::Reply::NotLeader(_) => Err(AskError::NoLeader),
            reply => Q::answer(reply).ok_or(AskError::ConnectionLost),
        }
    }
}

/// When to ask the leader again after an attempt has failed: once another one is known, and after a
/// moment in any case.
pub(crate) struct Again<'a> {
    raft: &'a Raft,
    leadership: watch::Receiver<Leadership>,
    deadline: Instant,
}

impl Again<'_> {
    pub(crate) fn until(deadline: Instant, raft: &Raft) -> Again<'_> {
        Again { raft, leadership: raft.leadership(), deadline }
    }

    /// Returns when it is time to ask again.
    ///
    /// # Errors
    /// There is no time left, or this member's Raft has ended.
    pub(crate) async fn wait(&mut self) -> Result<(), Error> {
        if self.raft.is_stopped() {
            return Err(Error::Stopped);
        }
        if Instant::now() >= self.deadline {
            return Err(Error::Timeout);
        }
        let retry = self.deadline.min(Instant::now() + LEADER_RETRY);
        match timeout_at(retry, self.leadership.changed()).await {
            Ok(Err(_)) => Err(Error::Stopped),
            Ok(Ok(())) | Err(_) => Ok(()),
        }
    }
}

fn ask_error(error: PeerError) -> AskError {
    match error {
        error if error.is_unsent() => AskError::NoLeader,
        PeerError::TimedOut => AskError::Timeout,
        _ => AskError::ConnectionLost,
    }
}

impl From<AskError> for Error {
    fn from(error: AskError) -> Error {
        match error {
            AskError::NoLeader => Error::NoLeader,
            AskError::ConnectionLost => Error::LeaderChanged,
            AskError::Timeout => Error::Timeout,
        }
    }
}
