//! Errors of the peer transport.

use std::io;

use super::handshake::Refusal;
use crate::message::RemoteError;
use orrery_net::PeerUrl;
use orrery_proto::diagnosis::FailureCause;
use orrery_types::MemberId;

/// The reason a peer request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    #[error("member {0} has no known address")]
    UnknownPeer(MemberId),
    #[error("unreachable: {reason}")]
    Unreachable { kind: io::ErrorKind, cause: FailureCause, reason: String },
    /// The peer rejected this member's handshake.
    #[error("refused by the peer: {0}")]
    Refused(HandshakeError),
    /// This member rejected the peer's identity.
    #[error("refused the peer: {0}")]
    Unrecognised(HandshakeError),
    #[error("message of {bytes} bytes exceeds the limit of {maximum}")]
    TooLarge { bytes: usize, maximum: usize },
    /// The connection closed after the request was submitted. The peer may have received it.
    #[error("the connection was lost")]
    Disconnected,
    /// The request timed out. The peer may have received it.
    #[error("no reply in time")]
    TimedOut,
    #[error("failed at the peer: {0}")]
    Failed(RemoteError),
    #[error("unexpected reply type")]
    WrongReply,
    /// Replaced by a newer append stream to the same peer.
    #[error("superseded by a newer stream")]
    Superseded,
    /// Reading the local snapshot failed.
    #[error("failed to read snapshot: {0}")]
    SnapshotRead(String),
    #[error("cancelled")]
    Cancelled,
    #[error("stopped")]
    Stopped,
}

/// A handshake rejection and the URL dialled. Displays only the reason, since logs have a separate
/// address field.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{refusal}")]
pub struct HandshakeError {
    pub(super) refusal: Refusal,
    pub(super) url: PeerUrl,
}

impl PeerError {
    pub(super) fn unreachable(kind: io::ErrorKind, reason: impl Into<String>) -> PeerError {
        PeerError::Unreachable { kind, cause: FailureCause::NoResponse, reason: reason.into() }
    }

    /// Returns the step at which the connection failed.
    pub fn failure_cause(&self) -> FailureCause {
        match self {
            PeerError::Unreachable { cause, .. } => *cause,
            PeerError::Refused(error) | PeerError::Unrecognised(error)
                if error.refusal == Refusal::OlderRelease =>
            {
                FailureCause::OlderRelease
            }
            _ => FailureCause::NoResponse,
        }
    }

    /// Combines the errors from two addresses. The error kind is kept only if both agree: a process
    /// is known to be gone only if both refuse the connection.
    pub(super) fn merge(self, other: &PeerError) -> PeerError {
        match (self, other) {
            (
                PeerError::Unreachable { kind, cause, reason },
                PeerError::Unreachable {
                    kind: other_kind,
                    cause: other_cause,
                    reason: other_reason,
                },
            ) => {
                let kind = if kind == *other_kind { kind } else { io::ErrorKind::HostUnreachable };
                let reason = format!("{reason}; {other_reason}");
                PeerError::Unreachable { kind, cause: cause.min(*other_cause), reason }
            }
            // The error from an address that responded is more informative.
            (PeerError::Unreachable { .. }, other) => other.clone(),
            (error, _) => error,
        }
    }

    /// Returns whether the peer certainly did not receive the request.
    pub fn is_unsent(&self) -> bool {
        match self {
            PeerError::UnknownPeer(_)
            | PeerError::Unreachable { .. }
            | PeerError::Refused(_)
            | PeerError::Unrecognised(_)
            | PeerError::TooLarge { .. } => true,
            PeerError::Disconnected
            | PeerError::TimedOut
            | PeerError::Failed(_)
            | PeerError::WrongReply
            | PeerError::Superseded
            | PeerError::SnapshotRead(_)
            | PeerError::Cancelled
            | PeerError::Stopped => false,
        }
    }
}

/// The reason an incoming snapshot transfer failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    #[error("transfer interrupted: {0}")]
    Interrupted(String),
    #[error("timed out waiting for the sender")]
    TimedOut,
    #[error("chunks are missing")]
    Incomplete,
}
