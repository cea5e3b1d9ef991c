//! Errors that arise in the gRPC layer itself. `status.rs` gives them their codes and texts.

/// Why a call is not served, whatever it asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    NoLeader,
    NotSupportedForLearner,
    /// Other members have the keys.
    Witness,
    /// A majority of the voters has other keys.
    Diverged,
    ClientApiVersion,
    Stopped,
    MessageTooLarge {
        size: usize,
        limit: usize,
    },
    /// The client's own timeout has passed.
    TooLate,
    /// Messages are compressed in an unknown way.
    UnknownEncoding(String),
    UnpackedTooLarge {
        limit: usize,
    },
    NotUnpacked(String),
    UnknownMethod {
        service: String,
        /// `None` if the service is unknown, too.
        method: Option<String>,
    },
}

/// Why there is no lock or no leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refused {
    /// The caller's key was gone when its turn came: the lease ended, or the key was deleted.
    SessionExpired,
    NotLeader,
    NoLeader,
    /// The request does not name the leader.
    LeaderMissing,
}
