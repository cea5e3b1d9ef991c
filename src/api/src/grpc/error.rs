//! Errors of the gRPC layer itself. `status.rs` maps them to codes and messages.

/// An error that rejects or aborts an RPC regardless of its content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RpcError {
    NoLeader,
    NotSupportedForLearner,
    /// This member is a witness and holds no keys.
    Witness,
    /// This member's keys differ from those of a majority of voters.
    Diverged,
    /// This process has not caught up with a quorum yet.
    Starting,
    /// No quorum has confirmed that a snapshot would have all acknowledged writes.
    SnapshotUnconfirmed,
    /// This member is degraded, and the client should use another one.
    Redirected,
    ClientApiVersion,
    /// Since a stream was opened, authentication was enabled, or its user or password has changed.
    CredentialsRevoked,
    Stopped,
    MessageTooLarge {
        size: usize,
        limit: usize,
    },
    /// The client's `grpc-timeout` has expired.
    DeadlineExceeded,
    /// The client has not sent the rest of its request in time.
    Unfinished,
    /// The `grpc-encoding` is not supported.
    UnknownEncoding(String),
    DecompressedTooLarge {
        limit: usize,
    },
    Decompress(String),
    UnknownMethod {
        service: String,
        /// `None` if the service is unknown, too.
        method: Option<String>,
    },
}

/// An error of the Lock or Election service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockError {
    /// The caller's key was deleted, or its lease expired, while it waited.
    SessionExpired,
    NotLeader,
    NoLeader,
    /// The request has no leader key.
    LeaderMissing,
}
