//! Errors of a member's request handling: local failures, as opposed to deterministic rejections.

pub mod status;

use std::time::Duration;

use orrery_state_machine::Rejection;
use orrery_tables::mvcc;
use orrery_types::Revision;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("rejected: {0:?}")]
    Rejected(Rejection),
    #[error("{0}")]
    Mvcc(#[from] mvcc::Error),
    #[error("no leader")]
    NoLeader,
    /// The leader changed while the request was in flight.
    #[error("leader changed")]
    LeaderChanged,
    #[error("the request timed out")]
    Timeout,
    /// No leader accepted the command in time, so it was not appended to any log.
    #[error("the request timed out before a leader accepted it")]
    NotProposed,
    /// This member is degraded. The call has had no effect, and should go to another member.
    #[error("the member is degraded")]
    Redirected,
    /// The leader failed while the request was in flight. The outcome is unknown.
    #[error("the request timed out, possibly due to a failed leader")]
    TimeoutLeaderFail,
    /// The connection that carried the request was lost. The outcome is unknown.
    #[error("the request timed out, possibly due to a lost connection")]
    TimeoutConnectionLost,
    /// Some members do not support this command yet.
    #[error("not all members run a release that supports this")]
    UnsupportedByPeers,
    /// The applied index lags too far behind the commit index, or too many bytes are in flight.
    #[error("too many requests")]
    TooManyRequests,
    /// A limit that follows from the member's memory was reached. Nothing has changed.
    #[error("{0}")]
    Memory(#[from] orrery_memory::Refusal),
    /// The command is larger than `max-request-bytes`.
    #[error("request is too large")]
    RequestTooLarge,
    /// This member did not reach the required freshness in time. Holds its staleness, if known.
    #[error("the state may be too old: {0:?}")]
    TooStale(Option<Duration>),
    /// This member has not reached the revision that the caller has seen elsewhere.
    #[error("requested revision {requested}, but this member is at {current}")]
    SessionNotAvailable { requested: Revision, current: Revision },
    #[error("the member is stopping")]
    Stopped,
    /// Too few members are connected for a membership change.
    #[error("unhealthy cluster")]
    Unhealthy,
    #[error("not the leader")]
    NotLeader,
    #[error("transferee is not an eligible voter")]
    BadTransferee,
    #[error("leadership transfer timed out")]
    TransferTimeout,
    #[error("the learner is not in sync with the leader")]
    LearnerNotReady,
    #[error("not enough disk space to defragment")]
    NoSpaceToDefragment,
    /// The token is unknown or has expired.
    #[error("invalid token")]
    InvalidToken,
    /// bcrypt would silently truncate the password.
    #[error("the password is too long")]
    PasswordTooLong,
    /// This member has only the public key and cannot sign tokens.
    #[error("no private key to sign tokens with")]
    VerifyOnly,
    #[error("{0}")]
    Storage(#[from] orrery_storage::Error),
    #[error("not enough disk space to save a snapshot")]
    NoSpaceToSave,
    #[error("cannot save a snapshot: {0}")]
    Save(String),
    #[error("{0}")]
    NotRecovered(#[from] RecoveryError),
    /// A request that a standby forwarded to the source failed.
    #[error("the source: {0}")]
    Source(#[from] orrery_source_client::Error),
    /// An admin request, such as for migration or rate limits, was rejected for this reason.
    #[error("{0}")]
    Refused(String),
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Error {
        Error::Rejected(rejection)
    }
}

/// The reason a forced recovery was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryError {
    #[error("member {0} is the leader: there is nothing to recover")]
    HasLeader(String),
    #[error(
        "a majority of voters is reachable ({0}): there is nothing to recover; if there is no \
         leader because the write region is lost, `orrery region failover --to REGION --force` \
         elects one elsewhere"
    )]
    HasQuorum(String),
    #[error("member {0} has a more recent log: recover from that member")]
    Behind(String),
    #[error("cannot recover: only witnesses are left, which hold no keys")]
    NoKeys,
    #[error(
        "member {0} runs with --role=read, and the only member of a cluster must vote: start it \
         with --role=voter first"
    )]
    ReadReplica(String),
    #[error(
        "this member has never caught up with its cluster, so it cannot check who may recover it; \
         if it has the only copy of the data, restart it with --force-new-cluster"
    )]
    NeverCaughtUp,
    #[error("revision {0} is too large to bump")]
    RevisionTooLarge(i64),
}
