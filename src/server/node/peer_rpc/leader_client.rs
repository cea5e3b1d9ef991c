//! Requests to the leader: handled locally on the leader, and otherwise sent over the control lane.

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

/// Retry delay if no leader change is signalled.
const LEADER_RETRY: Duration = Duration::from_millis(20);

/// The reason a request to the leader failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AskError {
    /// There is no leader, or the target is no longer the leader. The request had no effect.
    #[error("no leader")]
    NoLeader,
    /// The connection closed before the response. The outcome is unknown.
    #[error("the connection to the leader was lost")]
    ConnectionLost,
    /// The request timed out. The outcome is unknown.
    #[error("request to the leader timed out")]
    Timeout,
}

/// Sends requests to the current leader. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Leader {
    raft: Raft,
    own: OwnAnswer,
}

/// Handles this member's own requests while it is the leader.
pub(crate) type OwnAnswer =
    Arc<dyn Fn(MemberId, Request) -> BoxFuture<'static, reply::Reply> + Send + Sync>;

impl Leader {
    pub(crate) fn new(raft: Raft, own: OwnAnswer) -> Leader {
        Leader { raft, own }
    }

    pub(crate) fn now(&self) -> Option<MemberId> {
        self.raft.leadership().borrow().leader
    }

    /// Returns the current leader and term.
    pub(crate) fn leadership(&self) -> Leadership {
        *self.raft.leadership().borrow()
    }

    /// Returns whether this member is the leader.
    pub(crate) fn is_here(&self) -> bool {
        self.now() == Some(self.raft.id())
    }

    /// Returns the local applied index.
    pub(crate) fn applied_here(&self) -> u64 {
        self.raft.applied().index()
    }

    /// See [`Raft::with_elections`].
    pub(crate) fn with_elections(&self, time: Duration) -> Duration {
        self.raft.with_elections(time)
    }

    /// Like [`LeaderClient::call`], but fails as soon as the leader changes or is lost. Only for
    /// idempotent requests.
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

    /// Sends a request to the current leader. The caller handles leader changes.
    pub(crate) async fn ask<Q: Question>(
        &self,
        question: Q,
        timeout: Duration,
    ) -> Result<Q::Answer, AskError> {
        self.ask_at(self.now().ok_or(AskError::NoLeader)?, question, timeout).await
    }

    /// Sends a request to `leader`, which may have lost leadership since.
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

/// Paces retries to the leader: after a leader change, or after a short delay at the latest.
pub(crate) struct Again<'a> {
    raft: &'a Raft,
    leadership: watch::Receiver<Leadership>,
    deadline: Instant,
}

impl Again<'_> {
    pub(crate) fn until(deadline: Instant, raft: &Raft) -> Again<'_> {
        Again { raft, leadership: raft.leadership(), deadline }
    }

    /// Waits until the next attempt is due.
    ///
    /// # Errors
    /// Fails if the deadline has passed or Raft has stopped.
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
