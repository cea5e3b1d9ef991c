//! Requests to the leader: handled locally on the leader, and otherwise sent over the control lane.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use crate::{Error, peer_rpc::request::PeerRequest};
use orrery_concurrency::watch;
use orrery_proto::peer::{reply, request::Request};
use orrery_raft::{Leadership, PeerError, Raft};
use orrery_types::MemberId;

/// Retry delay if no leader change is signalled.
const LEADER_RETRY: Duration = Duration::from_millis(20);

/// The reason a request to the leader failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LeaderError {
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
pub struct LeaderClient {
    raft: Raft,
    local: LocalHandler,
}

/// Handles this member's own requests while it is the leader.
pub type LocalHandler =
    Arc<dyn Fn(MemberId, Request) -> BoxFuture<'static, reply::Reply> + Send + Sync>;

impl LeaderClient {
    pub fn new(raft: Raft, local: LocalHandler) -> LeaderClient {
        LeaderClient { raft, local }
    }

    pub fn current(&self) -> Option<MemberId> {
        self.raft.leadership().borrow().leader
    }

    /// Returns the current leader and term.
    pub fn leadership(&self) -> Leadership {
        *self.raft.leadership().borrow()
    }

    /// Returns whether this member is the leader.
    pub fn is_local(&self) -> bool {
        self.current() == Some(self.raft.id())
    }

    /// Returns the local applied index.
    pub fn applied_index(&self) -> u64 {
        self.raft.applied().index()
    }

    /// See [`Raft::plus_failover`].
    pub fn plus_failover(&self, time: Duration) -> Duration {
        self.raft.plus_failover(time)
    }

    /// Like [`LeaderClient::call`], but fails as soon as the leader changes or is lost. Only for
    /// idempotent requests.
    pub async fn call_idempotent<Q: PeerRequest>(
        &self,
        req: Q,
        timeout: Duration,
    ) -> Result<Q::Response, LeaderError> {
        let mut leadership = self.raft.leadership();
        let leader = leadership.borrow_and_update().leader;
        tokio::select! {
            resp = self.call(req, timeout) => resp,
            _ = leadership.wait_for(|l| l.leader != leader) => Err(LeaderError::NoLeader),
        }
    }

    /// Sends a request to the current leader. The caller handles leader changes.
    pub async fn call<Q: PeerRequest>(
        &self,
        req: Q,
        timeout: Duration,
    ) -> Result<Q::Response, LeaderError> {
        self.call_member(self.current().ok_or(LeaderError::NoLeader)?, req, timeout).await
    }

    /// Sends a request to `leader`, which may have lost leadership since.
    pub(crate) async fn call_member<Q: PeerRequest>(
        &self,
        leader: MemberId,
        req: Q,
        timeout: Duration,
    ) -> Result<Q::Response, LeaderError> {
        let request = req.into_request();
        let reply = if leader == self.raft.id() {
            let resp = (self.local)(leader, request);
            tokio::time::timeout(timeout, resp).await.map_err(|_| LeaderError::Timeout)?
        } else {
            self.raft.peers().call_typed(leader, request, timeout).await.map_err(leader_error)?
        };
        match reply {
            reply::Reply::NotLeader(_) => Err(LeaderError::NoLeader),
            reply => Q::from_reply(reply).ok_or(LeaderError::ConnectionLost),
        }
    }
}

/// Paces retries to the leader: after a leader change, or after a short delay at the latest.
pub struct LeaderRetry<'a> {
    raft: &'a Raft,
    leadership: watch::Receiver<Leadership>,
    deadline: Instant,
}

impl LeaderRetry<'_> {
    pub fn until(deadline: Instant, raft: &Raft) -> LeaderRetry<'_> {
        LeaderRetry { raft, leadership: raft.leadership(), deadline }
    }

    /// Waits until the next attempt is due.
    ///
    /// # Errors
    /// Fails if the deadline has passed or Raft has stopped.
    pub async fn wait(&mut self) -> Result<(), Error> {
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

fn leader_error(error: PeerError) -> LeaderError {
    match error {
        error if error.is_unsent() => LeaderError::NoLeader,
        PeerError::TimedOut => LeaderError::Timeout,
        _ => LeaderError::ConnectionLost,
    }
}

impl From<LeaderError> for Error {
    fn from(error: LeaderError) -> Error {
        match error {
            LeaderError::NoLeader => Error::NoLeader,
            LeaderError::ConnectionLost => Error::LeaderChanged,
            LeaderError::Timeout => Error::Timeout,
        }
    }
}
